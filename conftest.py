"""Gives pytest the tests of .ci/suite.py. None is imported here: each runs in a fork, by .ci/forks.py."""

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

# Threads of processes side by side would wait for each other's cores, ten times as long as they compute.
os.environ["OMP_NUM_THREADS"] = "1"
os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")  # torch then puts large tensors in huge pages: fewer page faults

import debian
import forks
import psutil
import pytest
import suite

from rscd_nb.core import cores
from rscd_nb.distributed.comm.gpu_check import gpu_status

MEMORY = 5e9  # bytes that a test may need


class Forked(pytest.Item):
    """A notebook, a file of tests/, or a check of the repository."""

    def __init__(self, *, test: suite.Test, **options: Any):
        super().__init__(**options)
        self.test = test
        if test.slow:
            self.add_marker("slow")

    def setup(self) -> None:
        if self.test.needs and (why := debian.provide(self.test.needs)):
            pytest.skip(why)
        if self.test.name not in ("lint", "export", "clean"):  # other programs do their work
            forks.preload(Path(os.environ["RSCD_TEST_CACHE"]))

    def runtest(self) -> None:
        command = suite.WHOLE[self.name] if self.test.file == "Makefile" else self.test.file
        code, busy = forks.run(self.test.name, command, self.test.slow)
        self.user_properties.append(("busy", busy))
        if code:
            pytest.fail(f"exit code {code}", pytrace=False)

    def reportinfo(self) -> tuple[Path, int, str]:
        return self.path, 0, self.test.name


class Tests(pytest.File):
    """The tests that are listed under a file."""

    def collect(self) -> Iterator[Forked]:
        for test in suite.all_tests():
            if test.file == self.nodeid:
                yield Forked.from_parent(self, name=test.label, test=test)


def pytest_collect_file(file_path: Path, parent: pytest.Collector) -> Tests | None:
    is_listed = file_path.suffix == ".ipynb" or file_path.name == "Makefile"
    return Tests.from_parent(parent, path=file_path) if is_listed else None


def pytest_pycollect_makemodule(module_path: Path, parent: pytest.Collector) -> Tests:
    return Tests.from_parent(parent, path=module_path)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[Forked]) -> None:
    """Long tests first. Slow ones are left out, unless -m, --lf or their full name asks for them, or all are slow."""
    items.sort(key=lambda item: item.test.place)
    asked = {*config.args, *(config.cache.get("cache/lastfailed", {}) if config.option.lf else ())}
    slow = [item for item in items if item.test.slow and item.nodeid not in asked]
    if not config.option.markexpr and len(slow) < len(items):
        config.hook.pytest_deselected(items=slow)
        items[:] = [item for item in items if item not in slow]


def pytest_configure(config: pytest.Config) -> None:
    # Many containers forbid bytecode files. Each of hundreds of processes would then compile its modules anew.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    sys.dont_write_bytecode = False
    if not hasattr(config, "workerinput"):  # xdist's workers inherit it
        folder = tempfile.TemporaryDirectory(prefix="rscd-tests-")
        os.environ["RSCD_TEST_CACHE"] = folder.name
        config.add_cleanup(folder.cleanup)
        if problem := gpu_status().problem:
            print(f"the tests run on the CPU, because {problem}")
            os.environ["CUDA_VISIBLE_DEVICES"] = ""
        with suppress(OSError):  # in a fresh clone, the read-only `git status` of each run would hash every file
            subprocess.run(["git", "update-index", "-q", "--refresh"], cwd=suite.ROOT, capture_output=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # of a cancelled job: the tests end, too


def pytest_keyboard_interrupt() -> None:
    """Have xdist's workers end their tests; left alone, they are killed before they can."""
    for worker in psutil.Process().children():
        with suppress(psutil.Error):
            worker.terminate()


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Two more than cores, for many tests wait for processes; fewer where memory is short, or few tests are named."""
    memory = psutil.virtual_memory().available
    limit = Path("/sys/fs/cgroup/memory.max")  # of a container
    if limit.is_file() and limit.read_text().strip() != "max":
        memory = min(memory, int(limit.read_text()))
    most = len(config.args) if all("::" in name for name in config.args) else cores() + 2
    return max(1, min(cores() + 2, int(memory / MEMORY), most))
