"""Which interpreters the Makefile accepts, and that it remembers them."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent


@pytest.fixture(autouse=True)
def checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("Makefile", "settings.ini", "setup.py", "constraints.txt"):
        shutil.copy(ROOT / name, name)


def python(name, setup):
    """An interpreter that executes `setup` before a `-c` program, and whose virtual environments are only a link."""
    path = Path(name).absolute()
    path.write_text(
        f'#!/bin/sh\n[ "$1" = -c ] && exec "{sys.executable}" -c "import sys; {setup}; $2"\n'
        f"mkdir -p .venv/bin; ln -sf {path} .venv/bin/python\n"
    )
    path.chmod(0o755)
    return f"PYTHON={path}"


def make(*words):
    return subprocess.run(["make", *words], env={"PATH": os.environ["PATH"]}, capture_output=True, text=True)


def test_new_python_is_accepted_and_remembered():
    assert make(chosen := python("new", "sys.version_info = (3, 14)")).returncode == 0
    assert "up to date" in make(".venv/installed", chosen).stdout
    assert "/new -m venv" in make("-B", ".venv/installed").stdout
    other = make(".venv/installed", python("other", "sys.version_info = (3, 13)"))
    assert other.returncode and "delete .venv first" in other.stdout and Path(".venv/installed").exists()


@pytest.mark.parametrize(
    ("setup", "advice"),
    [("sys.version_info = (3, 10)", "3.11 or later"), ("sys.modules['ensurepip'] = None", "without root")],
)
def test_unusable_python(setup, advice):
    done = make("quickstart", python("unusable", setup))
    assert done.returncode and advice in done.stdout and not Path(".venv").exists()
