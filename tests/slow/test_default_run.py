"""A new user's first commands, also where DALI is broken and decent-dp is missing."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from own_parts import write_project

BROKEN = """
import sys

class BrokenDali:
    def find_spec(self, name, *_):
        if name == "nvidia.dali":
            raise SystemError("built for another Python")

sys.meta_path.insert(0, BrokenDali())
sys.modules["decent_dp"] = None
"""
CONFIGS = Path(__file__).resolve().parents[2] / "config"
TRAIN = ["train", "--data", "data.toml", "--train", CONFIGS / "train/quick_allreduce.toml", "--nproc=2"]
TRAIN += ["--set=train.max_steps=2", "--set=train.batch_size=16"]


def rscd(*words):
    done = subprocess.run([sys.executable, "-m", "rscd_nb.cli", *words], capture_output=True, text=True, timeout=900)
    return done.returncode, done.stdout + done.stderr


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_project(tmp_path)


def test_train_and_report():
    code, output = rscd(*TRAIN)
    assert code == 0 and "wandb" not in output, output
    assert len([*Path("runs").glob("*/wandb/offline-run-*/*.wandb")]) == 1
    code, output = rscd("report")
    assert code == 0 and "All-Reduce" in Path("runs/report/report.html").read_text(), output


def test_without_dali_and_decent_dp(tmp_path, monkeypatch):
    Path("sitecustomize.py").write_text(BROKEN)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    code, output = rscd(*TRAIN)
    assert code == 0 and output.count("built for another Python") == 1, output
    (record,) = Path("runs").glob("*/record.json")
    assert json.loads(record.read_text())["loader"] == "TorchvisionLoader"
    for setting in ("data.loader=dali", "train.strategy=decent-dp", "train.optimizer=accum-adam"):
        code, output = rscd(*TRAIN, f"--set={setting}")
        assert code and output.count("pip install") == 1 and "Traceback" not in output, output
