"""Stored data of older versions is upgraded when it is read, and that of newer versions is refused."""

import json
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from gloo_workers import on_workers
from kept import STORED, config_of, different_keys, extract, run_in
from torch import nn

from rscd_nb import parallelize
from rscd_nb.analysis.report import write_reports
from rscd_nb.analysis.runs import load_benches, load_runs
from rscd_nb.base.records import pack
from rscd_nb.base.run_files import read_record, read_run_state
from rscd_nb.config import Config, TrainConfig, load_config
from rscd_nb.core import UserError, read_json, write_atomic
from rscd_nb.inference.classifier import load_classifier
from rscd_nb.jobs.launch import launch, run_workers
from rscd_nb.jobs.progress import states_table
from rscd_nb.models.weights import load_weights
from rscd_nb.training.checkpoint import load_model, peek, peek_model, save_checkpoint
from rscd_nb.training.resuming import resume
from rscd_nb.training.run import Run
from rscd_nb.training.train import train

ARCHIVES = sorted([*STORED.glob("*.tar.xz"), *STORED.glob("runs/*.tar.xz")])
NEWER = r"was written by a newer version of rscd-nb \(format 1000; this version reads up to \d+\); upgrade rscd-nb"


def contents(folder: Path) -> dict[Path, bytes]:
    """The files of a folder, except logs and locks."""
    files = (path for path in folder.rglob("*") if path.is_file() and path.suffix not in (".log", ".lock"))
    return {path: path.read_bytes() for path in files}


def make_newer(path: Path) -> None:
    """Replace a file by one of a future format, which has none of today's keys."""
    if path.suffix == ".pt":
        torch.save({"format_version": 1000, "classes": []}, path)
    else:
        write_atomic(path, json.dumps({"format_version": 1000}))


@pytest.fixture
def stored(tmp_path: Path) -> Path:
    """A folder with finished/ and stopped/, each with one run of two workers."""
    return extract(STORED / "runs/c985a809.tar.xz", tmp_path)


def test_upgraded_run_has_the_keys_of_a_new_one(stored):
    """All-Reduce of a built-in model on one worker writes no optional key."""
    settings = """data.loader=torchvision train.model=narrow_resnet train.width=8 train.strategy=allreduce train.crop=32
        train.val_resize=32 train.val_crop=32 train.batch_size=4 train.max_steps=1 train.worker_images=0
        train.bn_images=4 train.wandb=false train.device=cpu"""
    train(load_config(overrides=(f"data.root={stored}/roads", *settings.split())), new := stored / "new")
    record, state = read_json(new / "record.json"), read_json(new / "state.json")
    model = torch.load(new / "checkpoints/model.pt", weights_only=True)
    assert all("format_version" in content for content in (record, state, model))
    for archive in ARCHIVES:
        old = run_in(extract(archive, stored / archive.name) / "finished")
        before = contents(old)
        upgraded = read_record(old / "record.json")
        assert upgraded.keys() >= record.keys(), archive
        assert all(upgraded[key].keys() >= record[key].keys() for key in ("data", "times")), archive
        assert read_run_state(old).keys() == state.keys(), archive
        assert peek_model(old / "checkpoints/model.pt").keys() == model.keys(), archive
        assert load_runs(old.parent)[0].record == upgraded and contents(old) == before


def keys_after_saving_again(runs: dict[Path, Config]) -> dict[Path, set[str]]:
    """In a worker: resume each run and save it elsewhere. Returns the keys that only one of the two files has."""
    found = {}
    for folder, config in runs.items():
        run = Run(config, folder)
        parallel = run.wrap(run.build_model())
        with run:
            state = resume(folder, parallel, run.plan.data)
            save_checkpoint(folder / "again", parallel, 1, state.state_dict())
            name = f"checkpoints/step-{parallel.steps:08d}/rank{run.world.rank}.pt"
            old, new = peek(folder / name), torch.load(folder / "again" / name, weights_only=True)
            found[folder] = different_keys(old, new)
            parallel.close()
    return found


@pytest.mark.slow
def test_upgraded_checkpoint_has_the_keys_of_a_new_one(tmp_path):
    folders = [run_in(extract(archive, tmp_path / archive.name) / "stopped") for archive in ARCHIVES]
    runs = {folder: config_of(folder) for folder in folders}
    for processes, is_simulated in (2, False), (1, True):
        chosen = {folder: config for folder, config in runs.items() if bool(config.train.simulate) == is_simulated}
        for found in run_workers(keys_after_saving_again, processes, chosen):
            assert found and found == dict.fromkeys(chosen, set())


@pytest.mark.parametrize(
    ("run", "name"),
    [
        ("finished", "record.json"),
        ("stopped", "diverged.json"),
        ("stopped", "state.json"),
        ("stopped", "checkpoints/model.pt"),
        ("stopped", "checkpoints/step-00001000/rank1.pt"),
    ],
)
def test_newer_run_is_left_alone(stored, run, name):
    folder = run_in(stored / run)
    (folder / name).parent.mkdir(exist_ok=True)
    make_newer(folder / name)
    config, before = config_of(folder), contents(stored / run)
    with pytest.raises(UserError, match=f"^{folder / name} {NEWER}"):
        launch(config, 2, stored / run)
    with pytest.raises(UserError, match=f"^{folder / name} {NEWER}"):
        train(config, folder)
    assert contents(stored / run) == before


def error_of_training(config: Config, folder: Path) -> str:
    with pytest.raises(UserError) as error:
        train(config, folder)
    return str(error.value)


@pytest.mark.slow
def test_newer_checkpoint_of_one_rank_stops_all(stored):
    folder = run_in(stored / "stopped")
    (path,) = folder.glob("checkpoints/step-*/rank1.pt")
    make_newer(path)
    before = contents(folder / "checkpoints")
    (error,) = set(run_workers(error_of_training, 2, config_of(folder), folder))
    assert error.startswith(f"{path} was written by a newer version")
    assert contents(folder / "checkpoints") == before


def test_newer_model(stored):
    folder = run_in(stored / "finished")
    make_newer(folder / "checkpoints/model.pt")
    for load in load_model, load_classifier, lambda run: load_weights(nn.Linear(1, 1), TrainConfig(weights=str(run))):
        with pytest.raises(UserError, match=f"model.pt {NEWER}"):
            load(folder)


@pytest.mark.parametrize("is_packed", [False, True])
def test_newer_record(stored, is_packed):
    runs = stored / "finished"
    if is_packed:
        write_atomic(runs / "newer.jsonl", json.dumps({"run": "a", "record": {"format_version": 1000}, "metrics": []}))
    else:
        make_newer(runs / "newer/record.json")
    before = contents(runs)
    for read in load_runs, lambda runs: write_reports(runs, stored / "report"):
        with pytest.raises(UserError, match=NEWER):
            read(runs)
    if not is_packed:
        with pytest.raises(UserError, match=NEWER):
            pack(runs, everything=True)
        assert "newer format" in states_table(runs) and "damaged" not in states_table(runs)
    assert contents(runs) == before and not (stored / "report").exists()


def test_newer_benchmark(tmp_path):
    make_newer(tmp_path / "bench/network.json")
    with pytest.raises(UserError, match=f"network.json {NEWER}"):
        load_benches(tmp_path)


def test_packing_keeps_the_format(stored):
    runs = stored / "finished"
    record = read_json(run_in(runs) / "record.json")
    upgraded = load_runs(runs)[0].record
    pack(runs, everything=True)
    (file,) = runs.glob("*.jsonl")
    assert read_json(file)["record"] == record and load_runs(runs)[0].record == upgraded


@on_workers(2)
def test_newer_gossip_state_of_one_rank_stops_all():
    model = parallelize(nn.Linear(4, 4))
    state = model.gossip_state_dict()
    with pytest.raises(UserError, match=f"^the gossip state {NEWER}"):
        model.load_gossip_state_dict({"format_version": 1000} if dist.get_rank() else state)
    model.load_gossip_state_dict(state)
