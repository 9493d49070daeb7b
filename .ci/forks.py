"""A test runs in a fork of a process that has imported torch and its relatives, which takes seconds of a core."""

import atexit
import ctypes
import gc
import os
import re
import runpy
import signal
import struct
import sys
import traceback
import unittest
import weakref
from contextlib import redirect_stderr, redirect_stdout, suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import NoReturn

from rscd_nb.core import die_with_parent, prctl

ROOT = Path(__file__).resolve().parent.parent
PRELOADED = "cli analysis.report distributed.data_parallel distributed.kernels jobs.netlab jobs.sweep models.weights"
OF_WORKERS = dict.fromkeys(  # imported once, not by each worker
    ("nbs/interfaces/lightning.ipynb", "nbs/distributed/wrapper/advice.ipynb"), ("lightning", "transformers.trainer")
)
SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}  # the system call's number; Python has no wrapper
TIME_SLICE = 20_000_000  # nanoseconds


@cache
def preload(shared: Path) -> None:
    """Import what most notebooks import; nothing that starts threads or looks at a GPU.

    Generated images are kept in `shared`, a folder of this run of pytest: many tests ask for the same ones."""
    gc.disable()  # there is no garbage yet
    with redirect_stdout(sys.__stdout__), redirect_stderr(sys.__stderr__):  # loggers keep the streams that they find
        import joblib, matplotlib.backends, nbdev.test, numba, pandas, seaborn  # noqa: E401, F401, I001

        for module in PRELOADED.split():
            import_module(f"rscd_nb.{module}")
        from rscd_nb.data import rscd, synthetic
        from rscd_nb.jobs import processes

        numba.njit(lambda: 0)()  # its first function takes a second
        matplotlib.backends.backend_registry.list_all()  # reads the entry points of all packages
        for name in rscd.CLASSES:  # the tiles of generated images take seconds, and are kept
            synthetic.render(name, 0, 0)
        synthetic.render = joblib.Memory(shared, verbose=0).cache(synthetic.render)
        vars(synthetic)["cores"] = lambda: 1  # spawned processes would not use this cache
        processes._import_all()  # last: it freezes the garbage collector's objects


def _run_here(path: str, slow: bool) -> None:
    """Run a notebook by `nbdev_test`, a module of tests, or a program."""
    if re.search(r"rscd_nb\.\w+\.(launch|net|report)", Path(path).read_text()):
        from rscd_nb.jobs.processes import start_forkserver

        for module in OF_WORKERS.get(path, ()):
            import_module(module)
        start_forkserver(clean=True)  # a fork of this process, before it starts threads: it need not import
    sys.argv = [path]
    if path.endswith(".ipynb"):
        from nbdev.test import nbdev_test

        nbdev_test.__wrapped__(path=path, flags="slow slurm" if slow else "", n_workers=0)
    elif path.startswith("tests/"):
        tests = unittest.defaultTestLoader.discover(str(Path(path).parent), Path(path).name)
        if not tests.countTestCases():
            sys.exit(f"{path} has no test; write them as methods of a unittest.TestCase.")
        sys.exit(not unittest.TextTestRunner().run(tests).wasSuccessful())
    else:
        runpy.run_path(path, run_name="__main__")


def _preempt_rarely() -> None:
    """Use batch scheduling with a long time slice, also in child processes. Linux before 6.12 ignores the slice.

    On busy cores, gloo's thread spins for as long as the holder of its lock is preempted."""
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    if number := SCHED_SETATTR.get(os.uname().machine):
        attributes = struct.pack("IIQiIQQQ", 48, os.SCHED_BATCH, 0, os.nice(0), 0, TIME_SLICE, 0, 0)  # sched_attr
        ctypes.CDLL(None).syscall(number, 0, attributes, 0)


def _become(name: str, command: list[str] | str, slow: bool) -> NoReturn:
    """Be a test, in a new session, so that all its processes can be ended together."""
    code: int | str | None = 1
    try:
        os.setsid()
        die_with_parent()
        _preempt_rarely()
        for number in (signal.SIGTERM, signal.SIGALRM):
            signal.signal(number, signal.SIG_DFL)
        for variable in [variable for variable in os.environ if variable.startswith("PYTEST_")]:
            del os.environ[variable]  # libraries behave otherwise where they see one
        for finalizer in list(vars(weakref.finalize)["_registry"]):  # pytest's process runs these, once
            finalizer.atexit = False
        Path("/proc/self/comm").write_text(Path(name).name[:15])  # as ps and top show it
        os.chdir(ROOT)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(1, 2)  # pytest captures it
        assert sys.__stdin__ and sys.__stdout__ and sys.__stderr__
        sys.stdin, sys.stdout, sys.stderr = sys.__stdin__, sys.__stdout__, sys.__stderr__
        if isinstance(command, list):
            os.execvp(command[0], command)
        _run_here(command, slow)
        code = 0
    except SystemExit as e:
        code = e.code
        if isinstance(code, str):
            print(code, file=sys.stderr)
    except BaseException:
        traceback.print_exc()
    finally:
        try:
            atexit._run_exitfuncs()
            sys.stdout.flush()
            sys.stderr.flush()
        finally:  # never back into pytest
            os._exit(code if isinstance(code, int) else int(code is not None))


def run(name: str, command: list[str] | str, slow: bool = False) -> tuple[int, float]:
    """Run a command or a file, and end what it leaves behind; its exit code, and its seconds of processors."""
    prctl(36, 1)  # PR_SET_CHILD_SUBREAPER: what it leaves behind becomes this process's children
    before = os.times()
    sys.stdout.flush()
    if not (pid := os.fork()):
        _become(name, command, slow)
    try:
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    finally:  # also after Ctrl-C, and at the time limit
        with suppress(ProcessLookupError, ChildProcessError):
            os.killpg(pid, signal.SIGKILL)
            while True:
                os.waitpid(-pid, 0)
    after = os.times()
    return code, after.children_user + after.children_system - before.children_user - before.children_system
