"""Every notebook as a test, tests/, and the repository as a whole: pages, reports, exported package, JupyterLab.

    test.py          what a change can break in any notebook: all but slow tests and cells
    test.py rest     those: Slurm, the browser, benches, whole studies, and cells that begin with `#| slow`
    test.py all      both at once

PART=44, PART=gossip or PART="44 pages" in the environment runs all of the tests of those names. Notebooks run in
forks of this process, which has imported what most of them import: torch and its relatives take seconds of a core.
What Slurm's tests and the browser's need is installed while other tests run."""

import atexit
import compileall
import difflib
import os
import re
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
import unittest
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import IO

import browser

ROOT = Path(__file__).resolve().parent.parent
BIN = shlex.quote(str(Path(sys.executable).parent))
LIMIT = (
    3000  # seconds, after which a test is taken to hang; none needs a tenth of that on a machine that does nothing else
)
MEMORY = 5e9  # bytes that a test may need
SLOW = ("experiments/", "tutorials/", "slow/", "browser", "reports")  # not for every change; how their names begin
LONGEST = (  # begin first, so that no core is idle at the end
    "experiments/slurm",
    "slow/site",
    "experiments/resume",
    "tutorials/fine_tune_gpt2",
    "reference",
    "simulate",
    "80_cli",
    "browser",
    "44_train",
    "52_launch",
    "pages",
    "55_sweep",
    "experiments/study",
    "tutorials/on_slurm",
    "strategy",
    "62_wirebench",
    "68_scaling",
    "63_netbench",
    "64_timeline",
)
PAGES = ("index.ipynb", "method.ipynb", "results.ipynb", "runs_method.ipynb", "runs_results.ipynb")  # of reports
PACKAGES = {"slurm": ("slurm-wlm", "munge"), "browser": ("chromium", "fonts-dejavu-core")}  # Debian's
COPY = (
    'set -e; tmp=$(mktemp -d); trap "rm -rf $tmp" EXIT; '
    "git ls-files -z --cached --others --exclude-standard | xargs -0 cp --parents -t $tmp; "
    "cd $tmp; git init -q; git add -A; "
)
WHOLE = {  # tests of the repository as a whole: what they say, and a program of Python or a command
    "lint": ("linter, formatter and types, on what pyproject.toml does not exempt", ".ci/lint.py"),
    "pages": ("the documentation's pages are made; links, explanations and the sidebar are whole", ".ci/pages.py"),
    "manual": ("the manual is up to date, and its commands parse", ".ci/manual.py"),
    "reports": ("make reports would change nothing", ".ci/reports.py"),
    "browser": ("JupyterLab in a browser", ".ci/browser.py"),
    "export": (
        "nbdev_export leaves no change",
        ["bash", "-c", f"{COPY} {BIN}/nbdev_export; git diff --exit-code --stat"],
    ),
    "clean": ("nbdev_clean leaves no change", ["bash", "-c", f"{COPY} {BIN}/nbdev_clean; git diff --exit-code --stat"]),
}


@dataclass
class Test:
    """What runs in a process of its own, and what became of it."""

    name: str  # such as strategy, experiments/slurm or pages
    title: str  # as it is printed
    command: list[str] | str = ""  # a command, or a program, notebook or module of tests for a fork of this process
    needs: str = ""  # key of PACKAGES
    slow_cells: bool = False  # of a notebook
    pid: int = 0  # 0: not begun
    began: float = 0.0
    seconds: float = 0.0  # from begin to end
    busy: float = 0.0  # of processors
    output: IO[str] = field(default_factory=partial(tempfile.TemporaryFile, "w+", errors="replace"))
    good: bool = False

    @property
    def is_slow(self) -> bool:
        return self.name.startswith(SLOW)


def notebook_tests() -> list[Test]:
    """All notebooks but those that .ci/reports.py executes: front page, Method and Results."""
    tests, nbs = [], ROOT / "nbs"
    for path in sorted(nbs.rglob("*.ipynb")):
        place = path.relative_to(nbs)
        if place.name in PAGES or re.search(r"(^|/)[._]", str(place)):
            continue
        flags = set(re.findall(r'"#\| (slow|slurm)\b', path.read_text()))
        title, needs = str(path.relative_to(ROOT)), "slurm" if "slurm" in flags else ""
        tests.append(Test(str(place.with_suffix("")), title, title, needs, slow_cells=bool(flags)))
    return tests


def place_in_line(test: Test) -> int:
    """Where a test stands among those that begin first."""
    return next((place for place, name in enumerate(LONGEST) if test.name.endswith(name)), len(LONGEST))


def all_tests() -> list[Test]:
    """In the order in which they begin."""
    tests = notebook_tests()
    for path in sorted((ROOT / "tests").rglob("test_*.py")):
        title, needs = str(path.relative_to(ROOT)), "browser" if "playwright" in path.read_text() else ""
        name = title.removeprefix("tests/").removesuffix(".py").replace("test_", "")
        tests.append(Test(name, title, title, needs))
    for name, (title, command) in WHOLE.items():
        tests.append(Test(name, title, command, needs="browser" if name == "browser" else ""))
    return sorted(tests, key=place_in_line)


def names_of(test: Test) -> set[str]:
    """The words that choose a test: its name, or a notebook's number or title."""
    stem = Path(test.name).name
    return {test.name, stem, *stem.split("_", 1)}


def chosen(tests: list[Test], part: str) -> list[Test]:
    """The tests that PART names. With a notebook come those of the package's text: that it is exported, and linted."""
    words = [re.sub(r"^nbs/|\.ipynb$", "", word) for word in part.replace(",", " ").split()]
    known = set().union(*map(names_of, tests))
    for word in words:
        if word not in known:
            close = ", ".join(difflib.get_close_matches(word, sorted(known), n=3))
            hint = (
                f"did you mean {close}?" if close else f"give the number or name of a notebook, or {', '.join(WHOLE)}."
            )
            sys.exit(f"no test is called {word!r}; {hint}")
    found = [test for test in tests if names_of(test) & set(words)]
    if any(str(test.command).endswith(".ipynb") for test in found):
        found += [test for test in tests if test.name in ("export", "lint") and test not in found]
    return found


# Installing


def missing(what: str) -> str:
    """Why tests that need these packages cannot run, or nothing."""
    if what == "browser":
        return browser.missing() or ""
    from rscd_nb.jobs.slurmlab import missing_daemons

    daemons = missing_daemons()
    return f"{', '.join(daemons)} not installed (Debian: apt install slurm-wlm munge)" if daemons else ""


def as_root() -> list[str] | None:
    """What a command begins with to be root's; None if it cannot be."""
    if os.geteuid() == 0:
        return []
    can = shutil.which("sudo") and subprocess.run(["sudo", "-n", "true"], capture_output=True).returncode == 0
    return ["sudo", "-n"] if can else None


class Installer:
    """Installs with apt what tests need and is missing, one after the other while other tests run."""

    def __init__(self, tests: list[Test]):
        self.wanted = [what for what in PACKAGES if any(test.needs == what for test in tests) and missing(what)]
        self.prefix = as_root() if self.wanted and shutil.which("apt-get") else None
        if self.prefix is None:
            self.wanted = []
        self.running: Test | None = None

    def pending(self) -> set[str]:
        """What may still come; begins with the next when one is done."""
        if self.running and ended(self.running):
            report(self.running)
            self.wanted.pop(0)
            self.running = None
        if self.wanted and not self.running:
            packages = " ".join(PACKAGES[self.wanted[0]])
            install = f"apt-get update -qq; apt-get install -qq --no-install-recommends {packages}"
            command = [*(self.prefix or ()), "env", "DEBIAN_FRONTEND=noninteractive", "sh", "-c", install]
            start(test := Test(self.wanted[0], f"apt-get install {packages}", command), [])
            self.running = test
        return set(self.wanted)


# Running


def preload() -> None:
    """Import what most notebooks import; nothing that starts a thread or looks at a GPU."""
    compileall.compile_dir(
        ROOT / "rscd_nb", quiet=1
    )  # once: where PYTHONDONTWRITEBYTECODE is set, every interpreter would do so anew
    import nbdev.test, numba, pandas, seaborn  # noqa: E401, F401, I001

    from rscd_nb.jobs import processes

    processes._import_all()


def run_here(path: str, flags: list[str]) -> None:
    """Run a notebook as `nbdev_test` does, a module of tests, or a program."""
    if re.search(r"rscd_nb\.\w+\.(launch|net|report)", Path(path).read_text()):
        from rscd_nb.jobs.processes import start_forkserver

        start_forkserver(clean=True)  # a fork of this process, before it starts threads: it need not import
    if path.endswith(".ipynb"):
        from nbdev.test import nbdev_test

        nbdev_test.__wrapped__(path=path, flags=" ".join(flags), n_workers=0)
    elif path.startswith("tests/"):
        sys.path.insert(0, "tests")
        tests = unittest.defaultTestLoader.discover(str(Path(path).parent), Path(path).name)
        sys.exit(not unittest.TextTestRunner().run(tests).wasSuccessful())
    else:
        sys.argv = [path]
        runpy.run_path(path, run_name="__main__")


def start(test: Test, flags: list[str]) -> None:
    """Begin a test in a new session, so that all its processes can be ended together."""
    test.began = time.monotonic()
    sys.stdout.flush()
    test.pid = os.fork()
    if test.pid:
        return
    code: int | str | None = 1
    from rscd_nb.core import die_with_parent

    try:
        os.setsid()
        die_with_parent()
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        Path("/proc/self/comm").write_text(Path(test.name).name[:15])  # as ps and top show it
        os.chdir(ROOT)
        for stream, file in enumerate((os.open(os.devnull, os.O_RDONLY), test.output.fileno(), test.output.fileno())):
            os.dup2(file, stream)
        if isinstance(test.command, list):
            os.execvp(test.command[0], test.command)
        run_here(test.command, flags)
        code = 0
    except SystemExit as e:
        code = e.code
        if isinstance(code, str):
            print(code, file=sys.stderr)
    except BaseException:
        traceback.print_exc()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code if isinstance(code, int) else int(code is not None))


def ended(test: Test) -> bool:
    """Whether a test has ended, by itself or because it hangs."""
    hangs = time.monotonic() - test.began > LIMIT
    if hangs:
        kill(test)
    pid, status, used = os.wait4(test.pid, 0 if hangs else os.WNOHANG)
    if not pid:
        return False
    test.good, test.seconds = os.waitstatus_to_exitcode(status) == 0, time.monotonic() - test.began
    test.busy = used.ru_utime + used.ru_stime + end_the_rest(test)
    if hangs:
        test.output.write(f"\nnot done after {LIMIT} s")
    return True


def kill(test: Test) -> None:
    """End a test and all that it has started."""
    with suppress(ProcessLookupError):
        os.killpg(test.pid, signal.SIGKILL)


def end_the_rest(test: Test) -> float:
    """End what a test has left behind; the seconds of processors that this has used."""
    kill(test)
    busy = 0.0
    with suppress(ChildProcessError):
        while True:  # they are this process's children, see main
            _, _, used = os.wait4(-test.pid, 0)
            busy += used.ru_utime + used.ru_stime
    return busy


def said(test: Test) -> str:
    """What a test has printed, without progress bars."""
    test.output.seek(0)
    return re.sub(r"[^\n]*\r", "", test.output.read())


def left_out(test: Test) -> list[str]:
    """What a test could not try, a line for each: "skipped a full disk: ..."."""
    return re.findall(r"^skipped .*", said(test), re.MULTILINE)


def report(test: Test) -> None:
    """Print what has become of a test, and of a failed one what it said."""
    print(
        f"{'ok' if test.good else 'FAILED':6} {test.title} ({test.seconds:.0f} s, {test.busy:.0f} s of processors)",
        flush=True,
    )
    for line in left_out(test):
        print(f"       {line}", flush=True)
    if not test.good:
        print(said(test)[-8000:], flush=True)


def at_once() -> int:
    """How many tests run side by side as far as memory allows: one more than cores, for many wait for processes."""
    from rscd_nb.core import cores

    available = re.search(r"MemAvailable:\s+(\d+)", Path("/proc/meminfo").read_text())
    memory = min(int(available[1]) * 1024 if available else MEMORY, limit_of_cgroup())
    return max(1, min(cores() + 1, int(memory / MEMORY)))


def limit_of_cgroup() -> float:
    """Bytes of memory that this process's container has."""
    limit = Path("/sys/fs/cgroup/memory.max")
    text = limit.read_text().strip() if limit.is_file() else "max"
    return float("inf") if text == "max" else int(text)


def run_all(tests: list[Test], slow: bool) -> list[Test]:
    """Run tests side by side, each as soon as there is room and what it needs is installed; those that have run.

    `slow`: with slow cells, and Slurm's."""
    installer = Installer(tests if slow else [])
    waiting, running, done, room = list(tests), [], [], at_once()
    try:
        while waiting or running:
            pending = installer.pending()
            for test in [test for test in running if ended(test)]:
                running.remove(test)
                done.append(test)
                report(test)
            for test in [test for test in waiting if test.needs not in pending][: room - len(running)]:
                waiting.remove(test)
                if slow and test.needs and (why := missing(test.needs)):
                    print(f"skipped {test.title}: {why}", flush=True)
                    continue
                start(test, ["slow", "slurm"] if slow else [])
                running.append(test)
            time.sleep(0.1)
    except KeyboardInterrupt:
        for test in [*running, *filter(None, [installer.running])]:
            kill(test)
        sys.exit(130)
    return done


def counts(tests: list[Test], done: list[Test], earlier: str) -> str:
    """The last line: how many tests passed, failed and were skipped, whole or in part, an earlier call's, too."""
    good = sum(test.good for test in done)
    skipped = len(tests) - len(done) + sum(len(left_out(test)) for test in done)
    numbers = {"passed": good, "failed": len(done) - good, "skipped": skipped}
    for number, word in re.findall(r"(\d+) (\w+)", earlier):
        numbers[word] += int(number)
    return ", ".join(f"{number} {word}" for word, number in numbers.items() if number or word != "skipped")


def main() -> None:
    """Run what the command line and PART ask for."""
    what = sys.argv[1] if len(sys.argv) == 2 else "quick"
    if len(sys.argv) > 2 or what not in ("quick", "rest", "all"):
        sys.exit(__doc__)
    os.environ["OMP_NUM_THREADS"] = (
        "1"  # threads of processes side by side would wait for each other's cores, ten times as long as they compute
    )
    sys.path.insert(0, str(ROOT))
    began, tests = time.monotonic(), all_tests()
    if part := os.environ.get("PART", "").strip():
        tests, what = chosen(tests, part), "all"
    elif what == "quick":
        tests = [test for test in tests if not test.is_slow]
    elif what == "rest":
        tests = [test for test in tests if test.is_slow or test.slow_cells]
    if not part:  # the browser runs this one
        tests = [test for test in tests if test.name != "tutorials/first_run"]
    preload()
    from rscd_nb.core import prctl

    prctl(36, 1)  # PR_SET_CHILD_SUBREAPER: what tests leave behind becomes this process's children
    signal.signal(
        signal.SIGTERM, signal.default_int_handler
    )  # of a shell's timeout, or of a cancelled job: the tests end, too
    done = run_all(tests, slow=what != "quick")
    bad = [test for test in done if not test.good]
    for test in bad:
        print(f"{test.title}:\n{said(test)[-2500:]}", flush=True)
    dearest = sorted(done, key=lambda test: -test.busy)[:10]
    print("most seconds of processors: " + ", ".join(f"{test.name} {test.busy:.0f}" for test in dearest))
    busy = time.process_time() + sum(test.busy for test in done)
    print(f"all of them: {busy:.0f} s of processors in {time.monotonic() - began:.0f} s")
    last = counts(tests, done, os.environ.get("EARLIER", ""))
    print(last)
    sys.exit(" 0 failed" not in last)


if __name__ == "__main__":
    main()
