"""pytest finds, selects and isolates tests as usual, in a small project with this repository's conftest.py."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import nbformat
import pytest
import suite

ROOT = Path(__file__).resolve().parent.parent
FIRST = """
import os, sys, unittest
import pytest

sys.changed_by_first = True

class Pair(unittest.TestCase):
    def test_good(self): assert "PYTEST_CURRENT_TEST" not in os.environ
    @pytest.mark.slow
    def test_long(self): pass
    @pytest.mark.nightly
    def test_longest(self): pass

def test_plain(): assert False, "the function has run"
"""
SECOND = """
import os, sys, unittest
import pytest

@pytest.mark.parametrize("number", [1, 2])
def test_good(number, tmp_path): assert not hasattr(sys, "changed_by_first")

class Parts(unittest.TestCase):
    def test_subtests(self):
        for number in (0, 1):
            with self.subTest(number): self.assertTrue(number)

def test_skip(): pytest.skip("no reason")
def test_crash(): os._exit(0)
"""
CELLS = (
    "import sys\nassert 'torch' not in sys.modules",
    "#| slow\nprint('skipped a slow check: no root')",
    "#| nightly\nprint('skipped a nightly check: no root')",
)
A, B = "tests/test_a.py", "tests/test_b.py"


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("project")
    shutil.copytree(ROOT / ".ci", folder / ".ci")
    for name in ("conftest.py", "pyproject.toml", "settings.ini"):
        shutil.copy(ROOT / name, folder)
    notebook = nbformat.writes(nbformat.v4.new_notebook(cells=list(map(nbformat.v4.new_code_cell, CELLS))))
    for name, text in {A: FIRST, B: SECOND, "nbs/small.ipynb": notebook}.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    return folder


def python(project: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess:
    env = os.environ | {"PYTHONPATH": str(ROOT), "CUDA_VISIBLE_DEVICES": ""} | variables
    return subprocess.run([sys.executable, *arguments], cwd=project, env=env, capture_output=True, text=True)


def outcomes(project: Path, *arguments: str) -> dict[str, str]:
    done = python(project, "-m", "pytest", "-v", *arguments)
    print(done.stdout, done.stderr)
    return dict(re.findall(r"^\S+?::(\S+) (PASSED|FAILED|SKIPPED)", done.stdout, re.MULTILINE))


def test_failing_function_fails_its_file(project: Path) -> None:
    done = python(project, "-m", "pytest", f"{A}::quick")
    assert done.returncode == 1 and "1 failed, 1 passed, 2 deselected" in done.stdout, done.stdout


@pytest.mark.slow
def test_make_runs_slow_cases_and_shows_a_failure_at_once(project: Path) -> None:
    done = python(project, ".ci/test.py", PART="a")
    early = done.stdout.rpartition("= FAILURES =")[0].rpartition("= FAILURES =")[0]  # the last is the fork's, again
    assert done.returncode == 1 and "the function has run" in early and "1 failed, 3 passed" in early, done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "passed"),
    [
        ([f"{A}::Pair::test_long"], ["Pair::test_long"]),
        ([A, "-k", "Pair"], ["Pair::test_good"]),
        ([f"{A}::Pair::test_long", f"{B}::test_good[2]"], ["Pair::test_long", "test_good[2]"]),
        ([A, B, "-k", "good"], ["Pair::test_good", "test_good[1]", "test_good[2]"]),
        ([A, B, "-m", "slow"], ["Pair::test_long"]),
        ([A, B, "nbs/small.ipynb", "-m", "nightly"], ["Pair::test_longest", "nightly"]),
    ],
)
def test_selection(project: Path, arguments: list[str], passed: list[str]) -> None:
    assert outcomes(project, *arguments) == dict.fromkeys(passed, "PASSED")


@pytest.mark.slow
def test_outcomes_of_several_files(project: Path) -> None:
    failed = dict.fromkeys(["test_plain", "Parts::test_subtests", "test_crash"], "FAILED")
    assert outcomes(project, A, B, "-k", "not good") == failed | {"test_skip": "SKIPPED"}


@pytest.mark.slow
def test_small_notebook_does_not_import_torch(project: Path) -> None:
    assert outcomes(project, "nbs/small.ipynb") == {"quick": "PASSED"}


@pytest.mark.slow
def test_slow_tier_omits_nightly_tests_and_lists_skips(project: Path) -> None:
    printed = python(project, "-m", "pytest", f"{A}::slow", "nbs/small.ipynb::slow").stdout
    assert "1 failed, 2 passed, 1 deselected" in printed
    assert re.findall(r"SKIPPED .*", printed) == ["SKIPPED [1] nbs/small.ipynb::slow: a slow check: no root"]


@pytest.mark.slow
def test_shards_count_every_case_once(project: Path) -> None:
    first, second = (python(project, ".ci/test.py", PART="a b", SHARD=f"{k}/2").stdout for k in (1, 2))
    assert first.endswith("\n3 passed, 1 failed\n"), first
    assert second.endswith("\n2 passed, 2 failed, 1 skipped\n") and f"{B}::quick: no reason" in second, second


def test_markers_of_whole_files() -> None:
    quick, ci = ({test.name for test in suite.tests_of(part)} for part in ("quick", "ci"))
    assert {"browser", "reports", "light", "slow/stored", "experiments/slurm"} <= ci - quick
    assert "tutorials/first_run" not in ci
