"""pytest on all cores, as the Makefile calls it.

    test.py               the tests without a marker
    test.py ci            also the slow ones
    test.py all           also the nightly ones
    test.py rest          the files that have slow or nightly tests
    test.py distributed   the notebooks that depend most on the version of torch
    test.py versions      those, the quick tests, wandb's, and a default run with its report

PART in the environment is `ci`, `all`, or names such as "gossip pages", whose files run whole. SHARD=2/4 runs the
second quarter of the files. `ci` and `all` list each file's duration, and keep durations and CPU times as JUnit XML
in the user's cache folder. The last line counts notebooks, test functions and skipped checks."""

import os
import re
import sys
from collections import Counter
from pathlib import Path

import cases
import pytest
import suite

JUNIT = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "rscd-nb", "tests.xml")


class Tally:
    """A plugin that counts outcomes. A test that has not run has failed."""

    def __init__(self, tests: list[suite.Test]) -> None:
        self.names = {test.id: test.name for test in tests}
        self.outcomes = {test.id: Counter(failed=1) for test in tests}
        self.busy: Counter[str] = Counter()  # CPU seconds

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:  # pytest shows it only at the end, which a cancelled run never reaches
            print(f"\n{report.capstdout}{report.capstderr}{report.longreprtext}", flush=True)
        if report.when == "call" or not report.passed:
            counts = Counter([key for key, _ in report.user_properties if key != "busy"] or [report.outcome])
            counts["skipped"] += len(cases.SKIPPED.findall(report.capstdout))
            self.outcomes[report.nodeid] = counts | Counter(failed=int(report.failed))
            busy = sum(value for _, value in report.user_properties if isinstance(value, float))
            self.busy[self.names[report.nodeid]] += round(busy)


def shard_of(tests: list[suite.Test], shard: str) -> list[suite.Test]:
    """For "k/n", every n-th test from the k-th on."""
    if not (found := re.fullmatch(r"(\d+)/(\d+)", shard)) or not 1 <= int(found[1]) <= int(found[2]) <= len(tests):
        sys.exit(f"SHARD={shard} is not a shard of {len(tests)} files; write 2/4 for the second of four.")
    return sorted(tests, key=lambda test: test.place)[int(found[1]) - 1 :: int(found[2])]


def main() -> None:
    """Run what the command line, PART and SHARD ask for."""
    what, part = " ".join(sys.argv[1:]) or "quick", os.environ.get("PART", "").strip()
    if what not in ("quick", "ci", "all", "rest", "distributed", "versions"):
        sys.exit(__doc__)
    if part in ("ci", "all"):
        what, part = part, ""
    tests = shard_of(suite.tests_named(part) if part else suite.tests_of(what), os.environ.get("SHARD") or "1/1")
    for variable in ("MAKEFLAGS", "PART", "SHARD", "TORCH"):  # not for the tests that call make
        os.environ.pop(variable, None)
    os.chdir(suite.ROOT)
    durations = ["--durations=0", "--durations-min=0.1", f"--junitxml={JUNIT}"] if what in ("ci", "all") else []
    code = pytest.main(["-v", "-n", "auto", *durations, *(test.id for test in tests)], [tally := Tally(tests)])
    most = ", ".join(f"{name} {seconds}" for name, seconds in tally.busy.most_common(30))
    print(f"most CPU seconds: {most}; all tests: {tally.busy.total()}")
    passed, failed, skipped = (
        sum(n[word] for n in tally.outcomes.values()) for word in ("passed", "failed", "skipped")
    )
    print(f"{passed} passed, {failed} failed" + f", {skipped} skipped" * bool(skipped))
    sys.exit(int(code) or bool(failed))


if __name__ == "__main__":
    main()
