"""README's example of an update rule runs outside the checkout, and ends with accuracy against time."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pandas as pd
import pytest

pytestmark = pytest.mark.nightly

ROOT = Path(__file__).resolve().parents[2]


def test_both_methods_learn_and_are_reported(tmp_path):
    section = (ROOT / "README.md").read_text().partition("## Your own algorithm")[2]
    code, command = re.findall(r"(?s)```(?:python|sh)\n(.*?)```", section)[:2]
    (tmp_path / "mine.py").write_text(code)
    for line in command.splitlines():
        words = [sys.executable, "-m", "rscd_nb.cli", *shlex.split(line)[1:]]
        subprocess.run(words, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True)

    report = tmp_path / "runs/report"
    runs = pd.read_csv(report / "runs.csv")
    assert sorted(runs["name"]) == ["allreduce", "mine"]
    assert (runs["top-1 (%)"] > 3 * 100 / 27).all()  # three times chance
    assert "mine" in (report / "report.html").read_text().lower()
    assert "figures/simulated-time.png" in (report / "results.md").read_text()
