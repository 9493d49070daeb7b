"""pytest on all cores, as the Makefile calls it.

    test.py               what a change can break in any notebook: all but slow tests and cells
    test.py rest          those: Slurm, the browser, benches, whole studies, and files with `#| slow` or `mark.slow`
    test.py all           both at once
    test.py distributed   the notebooks that depend most on the version of torch

PART=gossip or PART="gossip pages" in the environment runs all of the tests of those names, and PART=all is
`test.py all`, which also lists the duration of each test, and keeps durations and CPU times as JUnit XML in the
user's cache folder. The last line counts the tests."""

import os
import re
import sys
from pathlib import Path

import pytest
import suite

JUNIT = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "rscd-nb", "tests.xml")


class Tally:
    """A plugin that notes what has become of each test."""

    def __init__(self) -> None:
        self.outcomes: dict[str, str] = {}
        self.busy: dict[str, float] = {}  # seconds of processors
        self.left_out: list[str] = []  # what tests could not try: "skipped a full disk: ..."

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:  # pytest shows it only at the end, which a cancelled run never reaches
            print(f"\n{report.capstdout}{report.capstderr}{report.longreprtext}", flush=True)
        if report.when == "call" or not report.passed:
            self.outcomes[report.nodeid] = report.outcome
            self.busy[report.nodeid] = sum(value for _, value in report.user_properties if isinstance(value, float))
            self.left_out += re.findall(r"^skipped .*", report.capstdout, re.MULTILINE)

    def summary(self) -> str:
        """What tests skipped, and where the CPU time went."""
        dearest = sorted(self.busy.items(), key=lambda pair: -pair[1])[:30]
        names = {test.id: test.name for test in suite.all_tests()}
        most = ", ".join(f"{names[test]} {seconds:.0f}" for test, seconds in dearest)
        return "\n".join([*self.left_out, f"most CPU seconds: {most}; all tests: {sum(self.busy.values()):.0f}"])

    def counts(self, tests: list[suite.Test]) -> dict[str, int]:
        """How many tests passed, failed and were skipped, whole or in part. One that has not run has failed."""
        outcomes = [self.outcomes.get(test.id, "failed") for test in tests] + ["skipped"] * len(self.left_out)
        return {word: outcomes.count(word) for word in ("passed", "failed", "skipped")}


def main() -> None:
    """Run what the command line and PART ask for."""
    what = sys.argv[1] if len(sys.argv) == 2 else "quick"
    if len(sys.argv) > 2 or what not in ("quick", "rest", "all", "distributed"):
        sys.exit(__doc__)
    part, tally = os.environ.get("PART", "").strip(), Tally()
    if part == "all":
        what, part = "all", ""
    tests = suite.tests_named(part) if part else suite.tests_of(what)
    os.chdir(suite.ROOT)
    durations = ["--durations=0", "--durations-min=0.1", f"--junitxml={JUNIT}"] if what == "all" else []
    code = pytest.main(["-v", "-n", "auto", *durations, *(test.id for test in tests)], [tally])
    print(tally.summary())
    numbers = tally.counts(tests)
    print(", ".join(f"{number} {word}" for word, number in numbers.items() if number or word != "skipped"))
    sys.exit(int(code) or bool(numbers["failed"]))


if __name__ == "__main__":
    main()
