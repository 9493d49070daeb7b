"""Which tests there are: every notebook, every file of tests/, and checks of the repository as a whole."""

import difflib
import re
import shlex
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
BIN = shlex.quote(str(Path(sys.executable).parent))
SLOW = ("experiments/", "tutorials/", "slow/", "browser", "reports")  # not for every change; how their names begin
LONGEST = (  # begin first, so that no core is idle at the end; each of xdist's workers takes two at the start
    "slow/machines",
    "80_cli",
    "experiments/slurm",
    "experiments/resume",
    "slow/site",
    "82_callers",
    "reference",
    "tutorials/fine_tune_gpt2",
    "algorithms/simulate",
    "browser",
    "training_loops",
    "experiments/loop",
    "pages",
    "58_run",
    "52_launch",
    "slow/compare",
    "slow/stored",
    "reports",
    "inference/export",
    "gossip",
    "data_parallel",
    "process_group",
    "43_rejoin",
    "light",
)
DISTRIBUTED = r"07_torch_patches|distributed/|algorithms/|jobs/5[67]_|8[23]_"  # how their names begin
PAGES = ("index.ipynb", "method.ipynb", "results.ipynb", "runs_method.ipynb", "runs_results.ipynb")  # of reports
COPY = (
    'set -e; tmp=$(mktemp -d); trap "rm -rf $tmp" EXIT; '
    "git ls-files -z --cached --others --exclude-standard | xargs -0 cp --parents -t $tmp; "
    "cd $tmp; git init -q; git add -A; "
)
WHOLE = {  # tests of the repository as a whole: a program of Python, or a command
    **{name: f".ci/{name}.py" for name in ("lint", "pages", "manual", "reports", "browser")},
    "export": ["bash", "-c", f"{COPY} {BIN}/nbdev_export; git diff --exit-code --stat"],
    "clean": ["bash", "-c", f"{COPY} {BIN}/nbdev_clean; git diff --exit-code --stat"],
}


@dataclass
class Test:
    """What runs in a process of its own."""

    name: str  # such as algorithms/gossip, slow/site or pages
    file: str  # under which pytest lists it
    label: str  # behind the file, in pytest's name of it
    slow: bool  # left to `make test-rest`; a notebook then runs with its slow cells
    needs: str = ""  # "slurm" or "browser"

    @property
    def id(self) -> str:
        """Its name for pytest."""
        return f"{self.file}::{self.label}"

    @property
    def names(self) -> set[str]:
        """The words of PART that choose it: its name, or a notebook's number or title."""
        stem = Path(self.name).name
        return {self.name, stem, *stem.split("_", 1)}

    @property
    def place(self) -> tuple[int, bool]:
        """Where it stands in line."""
        places = (place for place, name in enumerate(LONGEST) if name in self.names)
        return next(places, len(LONGEST)), not self.name.startswith(SLOW)


def _notebooks() -> Iterator[Test]:
    """All but those that .ci/reports.py executes. One with slow cells is two tests: without them, and with them."""
    for path in sorted((ROOT / "nbs").rglob("*.ipynb")):
        file = str(path.relative_to(ROOT))
        if path.name in PAGES or re.search(r"/[._]", file):
            continue
        name = file.removeprefix("nbs/").removesuffix(".ipynb")
        flags = re.findall(r'"#\| (slow|slurm)\b', path.read_text())
        if not name.startswith(SLOW):
            yield Test(name, file, "quick", slow=False)
        if flags or name.startswith(SLOW):
            yield Test(name, file, "slow", slow=True, needs="slurm" if "slurm" in flags else "")


def _modules() -> Iterator[Test]:
    for path in sorted((ROOT / "tests").rglob("test_*.py")):
        file, needs = str(path.relative_to(ROOT)), "browser" if "playwright" in path.read_text() else ""
        name = file.removeprefix("tests/").removesuffix(".py").replace("test_", "")
        yield Test(name, file, "slow" if name.startswith(SLOW) else "quick", name.startswith(SLOW), needs)


@cache
def all_tests() -> list[Test]:
    """Every test; of a notebook's two, the slow one is the later."""
    whole = [Test(name, "Makefile", name, name in SLOW, "browser" if name == "browser" else "") for name in WHOLE]
    return [*_notebooks(), *_modules(), *whole]


def _once() -> list[Test]:
    """Every test but those that are part of a slow one."""
    return list({test.name: test for test in all_tests()}.values())


def tests_of(what: str) -> list[Test]:
    """The tests of "quick", "rest", "all" or "distributed"."""
    if what == "distributed":
        return [test for test in _once() if re.match(DISTRIBUTED, test.name)]
    tests = _once() if what == "all" else [test for test in all_tests() if test.slow == (what == "rest")]
    return [test for test in tests if test.name != "tutorials/first_run"]  # the browser runs this one


def tests_named(part: str) -> list[Test]:
    """The tests that PART names. With a notebook come those of the package's text: that it is exported, and linted."""
    words = [re.sub(r"^nbs/|\.ipynb$", "", word) for word in part.replace(",", " ").split()]
    known = {name for test in all_tests() for name in test.names}
    for word in words:
        if word not in known:
            close = ", ".join(difflib.get_close_matches(word, sorted(known), n=3))
            others = f"give the number or name of a notebook, or {', '.join(WHOLE)}."
            sys.exit(f"no test is called {word!r}; " + (f"did you mean {close}?" if close else others))
    found = [test for test in _once() if test.names & set(words)]
    if any(test.file.endswith(".ipynb") for test in found):
        found += [test for test in _once() if test.name in ("export", "lint") and test not in found]
    return found
