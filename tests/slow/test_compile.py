"""Compiled runs end where eager ones do, compile once before the clock starts, and resume either way."""

import os
import subprocess
import sys
import time
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import torch
import torch.distributed as dist
from torch._dynamo.utils import counters
from torch.optim.optimizer import register_optimizer_step_post_hook

from rscd_nb.algorithms import compilation
from rscd_nb.config import Config, DataConfig, TrainConfig
from rscd_nb.core import Stopped, UserError
from rscd_nb.data.synthetic import write_synthetic
from rscd_nb.jobs.launch import run_workers
from rscd_nb.training import train as chapter
from rscd_nb.training.checkpoint import peek_model
from rscd_nb.training.run import Run

pytestmark = pytest.mark.nightly

os.environ["CUDA_VISIBLE_DEVICES"] = ""  # there may be more workers than GPUs

MODELS = """from torch import nn


class Net(nn.Module):
    def __init__(self, num_classes):
        super().__init__()
        convolutions = nn.Conv2d(3, 8, 4, 4, bias=False), nn.Conv2d(8, 8, 1, bias=False)
        self.features = nn.Sequential(*convolutions, nn.BatchNorm2d(8), nn.Tanh(), nn.Flatten())
        self.head = nn.Sequential(nn.Dropout(0.2), nn.Linear(128, num_classes))

    def forward(self, x):
        return self.head(self.features(x))
"""
SMALL = dict(crop=16, val_resize=20, val_crop=16, batch_size=16, epochs=2, optimizer="sgd", lr=0.02, bn_images=16)
GOSSIP = dict(strategy="gossip")
MACHINES = dict(between="machines", shares="equal")
REAL = {
    "allreduce": {},
    "decent-dp": dict(strategy="decent-dp"),
    "gossip": GOSSIP,
    "corrected": dict(GOSSIP, **MACHINES, sync_bn="corrected", workers_per_node=1),
}
MORE_REAL = {
    "atc": dict(GOSSIP, order="atc", bucket_mb=1),
    "stream": dict(GOSSIP, sync_every=3, overlap=1, lr=0.002),  # a higher rate amplifies rounding errors
    "diloco": dict(strategy="diloco", sync_every=2),
    "local SGD": dict(sync_every=2),
    "hierarchical": dict(MACHINES, workers_per_node=1),
    "rule": dict(strategy="gradient-tracking"),
    "sync_bn": dict(sync_bn="all"),
    "fix_bn": dict(GOSSIP, fix_bn=1),
    "bf16": dict(GOSSIP, precision="bf16", lr=0.002),
}
# More replicas than torch's limit on recompilations.
SIMULATED = {"gossip": dict(GOSSIP, simulate=16, batch_size=96, accumulate=2, epochs=4)}
MORE_SIMULATED = {
    "allreduce": dict(simulate=2),
    "rule": dict(strategy="qgm", simulate=2),
    "corrected": dict(GOSSIP, **MACHINES, simulate=4, sync_bn="corrected", workers_per_node=2),
}
nightly = partial(pytest.param, marks=pytest.mark.nightly)


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    folder = tmp_path_factory.mktemp("compile")
    data = DataConfig(root=write_synthetic(folder / "roads", train=108, val=27), loader="torchvision")
    (folder / "models.py").write_text(MODELS)
    common = dict(SMALL, model=f"{folder}/models.py:Net", wandb=False)
    return lambda **settings: Config(data=data, train=TrainConfig(**common | settings))


def graphs():
    return counters["stats"]["unique_graphs"]


def train(cfg, folder, stop_after=None):
    """In a worker: the number of graphs that were compiled. All are compiled before the steps that use them."""
    stop, updates, before, prepared = folder.with_suffix(".stop"), count(1), graphs(), [graphs()]
    with (
        patch.object(compilation, "logger", Mock(info=lambda _: prepared.append(graphs()))),
        register_optimizer_step_post_hook(lambda *_: next(updates) == stop_after and stop.touch() or None),
        patch.dict(os.environ, {"RSCD_STOP_FILE": str(stop)} if stop_after else {}),
        suppress(Stopped),
    ):
        chapter.train(cfg, folder)
    assert graphs() == prepared[-1], folder
    return graphs() - before


def train_each(runs):
    return {folder: train(cfg, folder) for folder, cfg in runs.items()}


def assert_same_model(folder, other, atol):
    first, second = (peek_model(one / "checkpoints/model.pt")["weights"] for one in (folder, other))
    for key, tensor in first.items():
        limit = 20 * atol if "running" in key else atol  # statistics add up the differences of many weights
        torch.testing.assert_close(second.pop(key), tensor, rtol=0, atol=limit, msg=f"{key} of {folder}")
    assert not second


@pytest.mark.parametrize(
    ("cases", "processes"), [(REAL, 2), (SIMULATED, 1), nightly(MORE_REAL, 2), nightly(MORE_SIMULATED, 1)]
)
def test_compiled_run_ends_where_the_eager_one_does(config, tmp_path, cases, processes):
    runs = {tmp_path / f"{name} {on}": config(**cases[name], compile=on) for name in cases for on in (False, True)}
    for found in run_workers(train_each, processes, runs):
        assert list(found.values()) == [n for name in cases for n in (0, 2 if name == "fix_bn" else 1)]
    for name in cases:
        assert_same_model(tmp_path / f"{name} True", tmp_path / f"{name} False", 5e-3 if name == "bf16" else 5e-5)


@pytest.mark.nightly
def test_resnet50_is_one_graph(config, tmp_path):
    sizes = dict(crop=64, val_resize=72, val_crop=72, batch_size=54)
    cfg = config(model="resnet50", **sizes, **GOSSIP, simulate=2, lr=1e-3, compile=True)
    assert run_workers(train, 1, cfg, tmp_path / "run") == [1]


def stop_and_resume(config, folder):
    train(config(compile=True), folder / "whole")
    for first, second in (True, True), (True, False), (False, True):
        train(config(compile=first), run := folder / f"{first} {second}", stop_after=3)
        assert not (run / "record.json").exists()
        dist.destroy_process_group()  # a stopped worker would exit
        train(config(compile=second), run)


@pytest.mark.parametrize("strategy", [nightly("allreduce"), nightly("decent-dp"), "gossip"])
def test_stopped_run_resumes_either_way(config, tmp_path, strategy):
    assert config(compile=True).hash == config().hash
    run_workers(stop_and_resume, 2, partial(config, strategy=strategy), tmp_path)
    for name, atol in {"True True": 0, "True False": 5e-5, "False True": 5e-5}.items():
        assert_same_model(tmp_path / name, tmp_path / "whole", atol)


def train_with_one_slow_compiler(cfg, folder):
    trial_pass = compilation._trial_pass

    def slow_pass(*args):
        time.sleep(1.5 * cfg.train.timeout * dist.get_rank())
        trial_pass(*args)

    with patch.object(compilation, "_trial_pass", slow_pass):
        chapter.train(cfg, folder)


@pytest.mark.nightly
def test_compilation_is_outside_the_timeout(config, tmp_path):
    cfg = config(compile=True, sync_bn="all", timeout=20)
    run_workers(train_with_one_slow_compiler, 2, cfg, tmp_path)
    assert (tmp_path / "record.json").exists()


def error_with_one_broken_compiler(cfg, folder):
    if os.environ["RANK"] == "1":
        patch("torch._inductor.compile_fx.compile_fx", side_effect=RuntimeError("no kernel for this")).start()
    with pytest.raises(UserError) as error:
        chapter.train(cfg, folder)
    return str(error.value)


def test_error_of_the_compiler_is_a_sentence_on_all_ranks(config, tmp_path):
    (error,) = set(run_workers(error_with_one_broken_compiler, 2, config(compile=True, **GOSSIP), tmp_path))
    assert "cannot be compiled (" in error and error.endswith("no kernel for this); set train.compile=false.")


def graphs_after_training(cfg, folder):
    run = Run(cfg, folder)
    chapter.fit(run, run.wrap(model := run.build_model()))
    before = graphs()
    model.eval()(torch.zeros(3, 3, 16, 16))
    return graphs() - before


def test_trained_model_is_in_eager_mode(config, tmp_path):
    assert run_workers(graphs_after_training, 1, config(compile=True, batch_size=8), tmp_path) == [0]


def test_missing_compiler(config, tmp_path):
    settings = "--set=train.compile=true", f"--set=data.root={config().data.root}", f"--runs={tmp_path}/runs"
    command = [Path(sys.executable).with_name("rscd"), "train", *settings]
    ended = subprocess.run(command, env=os.environ | {"CXX": "no-such-c++"}, capture_output=True, text=True)
    assert ended.returncode and "needs the compiler no-such-c++" in ended.stderr and "Traceback" not in ended.stderr
    assert not list(tmp_path.glob("runs/*/log/*"))
