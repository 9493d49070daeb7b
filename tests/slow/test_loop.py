"""Whole runs of `train`: alone and with two workers, divergence, machines that come and go, a full disk."""

import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist
from fastcore.test import test_close as check_close
from fastcore.test import test_eq as check_equal

from rscd_nb.base.small_disk import small_disk
from rscd_nb.config import Config, DataConfig, TrainConfig, save_config
from rscd_nb.core import Stopped, UserError
from rscd_nb.data.pipeline import read_dataset
from rscd_nb.data.synthetic import write_synthetic
from rscd_nb.jobs.launch import run_workers
from rscd_nb.training import batch_split
from rscd_nb.training.train import train

pytestmark = pytest.mark.nightly

os.environ["CUDA_VISIBLE_DEVICES"] = ""  # there may be more workers than GPUs

SMALL = TrainConfig(
    name="small",
    model="narrow_resnet",
    width=8,
    epochs=2,
    lr=5e-4,
    batch_size=16,
    crop=32,
    val_resize=36,
    val_crop=32,
    bn_images=64,
    log_every=4,
    wandb=False,
)


@pytest.fixture(scope="module")
def roads(tmp_path_factory):
    """Generated images that no test changes."""
    return write_synthetic(tmp_path_factory.mktemp("data") / "roads", train=135, val=54)


@pytest.fixture
def own_roads(roads, tmp_path):
    """A copy that a test may change."""
    return shutil.copytree(roads, tmp_path / "roads")


@pytest.fixture(scope="module")
def alone(roads, tmp_path_factory):
    """The folder and the record of a run without a launcher."""
    folder = tmp_path_factory.mktemp("alone") / "run"
    return folder, train(Config(data=DataConfig(root=roads, alpha=float("inf")), train=SMALL), folder)


def config(roads, **settings):
    return Config(data=DataConfig(root=roads, partition="dirichlet"), train=SMALL.model_copy(update=settings))


def metrics_of(folder):
    return [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]


def train_each(configs, folder):
    """The record of each run, or the message with which it ends."""
    torch.set_num_threads(1)
    results = {}
    for name, cfg in configs.items():
        try:
            results[name] = train(cfg, Path(folder) / name)
        except UserError as e:
            results[name] = str(e)
            dist.destroy_process_group()  # both workers are here: the next run may begin
    return results


def test_one_worker(alone):
    folder, record = alone
    files = "checkpoints config.toml log metrics.jsonl notebooks partition.npz partition.png record.json state.json"
    check_equal(sorted(path.name for path in folder.iterdir()), files.split())
    check_equal(record["val_images"], 54)
    check_equal(np.sum(record["confusion"], axis=1).tolist(), [2] * 27)  # every image once, in the row of its class
    check_equal(100 * np.trace(record["confusion"]) / 54, record["final"]["top1"])
    check_equal(json.loads((folder / "record.json").read_text()), record)
    metrics = metrics_of(folder)
    check_equal(
        [(m["kind"], m["step"]) for m in metrics],
        [("step", 4), ("step", 8), ("epoch", 8), ("step", 12), ("step", 16), ("epoch", 16)],
    )
    assert metrics[-1]["train_loss"] < metrics[2]["train_loss"]


def test_archives_give_the_same_numbers(alone, roads, tmp_path):
    _, record = alone
    packed = tmp_path / "packed" / "roads"
    for split in ("train", "val"):
        shutil.make_archive(packed / split, "zip", roads, split)
    data = DataConfig(root=packed, preload=tmp_path / "local", alpha=float("inf"))
    again = train(Config(data=data, train=SMALL), tmp_path / "unpacked")
    check_equal(again["final"], record["final"])
    check_equal(again["config_hash"], record["config_hash"])


def test_skipped_images_are_counted(own_roads, tmp_path):
    damaged = ["train/ice/0000003.jpg", str(min((own_roads / "val/dry_mud").iterdir()).relative_to(own_roads))]
    for path in (own_roads / name for name in damaged):
        path.write_bytes(path.read_bytes().replace(b"\xff\xdb", b"\xff\xfe"))  # looks intact, cannot be decoded
    (own_roads / "train/ice/notes.jpg").write_text("remember to look at these")
    record = train(Config(data=DataConfig(root=own_roads, on_bad_image="skip"), train=SMALL), tmp_path / "run")
    check_equal(record["bad_images"], {"left_out": ["train/ice/notes.jpg"], "met": damaged})
    check_equal(record["val_images"], 53)


def test_two_workers(roads, tmp_path):
    """Every validation image is scored once, gossiping workers differ, and a repetition gives the same numbers."""
    strategies = {"gossip": "decent-dp", "again": "decent-dp", "allreduce": "allreduce"}
    configs = {name: config(roads, strategy=strategy, max_steps=10) for name, strategy in strategies.items()}
    gossip, again, allreduce = run_workers(train_each, 2, configs, tmp_path)[0].values()
    check_equal(gossip["final"], again["final"])
    assert allreduce["final"]["consensus"] == 0 < gossip["final"]["consensus"]
    for record in (gossip, allreduce):
        check_equal((record["val_images"], np.sum(record["confusion"])), (54, 54))
        check_equal(record["data"]["digest"], read_dataset(roads).digest)
        check_equal(record["bytes_sent"], 4 * record["parameters"] * record["steps"])  # the model, once a step
    check_equal(*(np.load(tmp_path / name / "partition.npz")["owner"] for name in ("gossip", "allreduce")))


def test_divergence(roads, tmp_path):
    """Both workers report it, and neither the metrics nor a checkpoint hold anything of it.

    After a single step the training loss is still finite, and the validation loss is not."""
    configs = {
        strategy: config(roads, strategy=strategy, lr=1e30, warmup_epochs=0, max_steps=1)
        for strategy in ("allreduce", "decent-dp", "gossip")
    }
    configs["later"] = config(roads, lr=1e30, warmup_epochs=0, log_every=1)
    mine, theirs = run_workers(train_each, 2, configs, tmp_path)
    check_equal(mine, theirs)
    for name, message in mine.items():
        assert "is not finite at step" in message, message
        assert message.endswith("; lower train.lr or lengthen train.warmup_epochs."), message
        folder = tmp_path / name
        assert not {"NaN", "Infinity"} & set(re.findall(r"\w+", (folder / "metrics.jsonl").read_text()))
        check_equal([*(folder / "checkpoints").iterdir(), *folder.glob("record.json")], [])
    assert mine["allreduce"].startswith("the validation loss of small is"), mine
    assert mine["later"].startswith("the loss of small is"), mine


@pytest.mark.parametrize("strategy", ["allreduce", "gossip"])
def test_remedies_for_skew(roads, tmp_path, strategy):
    """Fixed BatchNorm statistics are equal on all workers and in the scored model. Simulated workers end alike."""
    settings = dict(strategy=strategy, fix_bn=1, logit_adjustment=1.0)
    real = run_workers(train_each, 2, {"real": config(roads, **settings)}, tmp_path)[0]["real"]
    checkpoints = tmp_path / "real/checkpoints"
    first, second = (torch.load(path, weights_only=True)["model"] for path in checkpoints.glob("step-00000016/*.pt"))
    scored = torch.load(checkpoints / "model.pt", weights_only=True)["weights"]
    for key in scored:
        if "running" in key:
            check_close(first[key], second[key], eps=1e-6)
            check_close(first[key], scored[key], eps=1e-6)
    simulated = train(config(roads, **settings, simulate=2), tmp_path / "simulated")
    check_close(simulated["final"]["val_loss"], real["final"]["val_loss"], eps=0.02)


def test_checkpoints_within_an_epoch(roads, tmp_path):
    """They change nothing, and a run that resumes from one ends with the same numbers."""
    often = {"often": config(roads, strategy="gossip", save_minutes=1e-9, keep_checkpoints=99)}
    whole, _ = run_workers(train_each, 2, often | {"seldom": config(roads, strategy="gossip")}, tmp_path)
    saved = sorted((tmp_path / "often/checkpoints").glob("step-*"))
    check_equal([path.name for path in saved[:2]], ["step-00000003", "step-00000007"])  # of eight in an epoch
    for later in saved[1:]:
        shutil.rmtree(later)
    (tmp_path / "often/record.json").unlink()
    resumed, _ = run_workers(train_each, 2, often, tmp_path)
    check_equal(resumed["often"]["final"], whole["seldom"]["final"])
    check_equal(whole["often"]["final"], whole["seldom"]["final"])


def stage(cfg, sizes, folder, stop, seconds=(1, 1, 1)):
    """Act as machines with `sizes` workers, which take `seconds` an image. Returns the record, or why there is none."""
    torch.set_num_threads(1)
    machine, k = [(machine, k) for machine, size in enumerate(sizes) for k in range(size)][int(os.environ["RANK"])]
    os.environ |= {"LOCAL_RANK": str(k), "LOCAL_WORLD_SIZE": str(sizes[machine]), "GROUP_WORLD_SIZE": str(len(sizes))}
    os.environ |= {"RSCD_OWN_FOLDER": "1", "RSCD_ELASTIC": "1", "RSCD_STOP_FILE": str(stop)}
    platform.node = lambda: f"desk{machine + 1}"
    batch_split.step_seconds = lambda cfg, model, images, device: images * seconds[machine]
    try:
        return train(cfg, Path(folder) / platform.node())
    except Stopped as e:
        return str(e)


def test_machines_come_and_go(roads, tmp_path):
    """Two machines of two workers begin, two of one continue, then one of two, then three. Each has its own folder."""
    cfg = config(roads, strategy="gossip", between="machines", order="atc", batch_size=12, epochs=4)
    (desks := tmp_path / "desks").mkdir()
    for step, sizes in ((3, (2, 2)), (6, (1, 1)), (9, (2,))):
        assert f"stopped after step {step} " in run_workers(stage, sum(sizes), cfg, sizes, desks, tmp_path)[0]
    records = run_workers(stage, 3, cfg, (1, 1, 1), desks, "")
    check_equal(
        [(part["step"], [size for _, size in part["machines"]]) for part in records[0]["took_part"]],
        [(0, [2, 2]), (3, [1, 1]), (6, [2]), (9, [1, 1, 1])],
    )
    for record, machine in zip(records, sorted(desks.glob("desk*")), strict=True):
        losses = [line["train_loss"] for line in metrics_of(machine) if line["kind"] == "epoch"]
        check_equal((record["steps"], len(losses), record["final"]), (44, 4, records[0]["final"]))
        assert losses[-1] < losses[0] < 3.5, losses


def test_machines_of_different_speeds(roads, tmp_path):
    """Each takes as many images as it can in the same time, of a batch that does not divide. Resuming is exact."""
    cfg = config(roads, strategy="gossip", between="machines", order="atc", batch_size=13, epochs=2)
    whole, _, resumed = (
        run_workers(stage, 3, cfg, (2, 1), tmp_path / name, stop, (1, 3))[0]
        for name, stop in (("whole", ""), ("halves", tmp_path), ("halves", ""))
    )
    check_equal(resumed["final"], whole["final"])
    check_equal(whole["took_part"], [{"step": 0, "machines": [["desk1", 2], ["desk2", 1]], "images": [11, 2]}])
    check_equal((whole["val_images"], whole["steps"]), (54, 20))
    owner = np.load(tmp_path / "whole/desk2/partition.npz")["owner"]
    assert (owner == 2).sum() < (owner == 0).sum()


def test_resuming_with_changed_images(own_roads, tmp_path):
    configs = {"run": config(own_roads, epochs=1)}
    run_workers(train_each, 2, configs, tmp_path)
    changed = next((own_roads / "train/ice").iterdir())
    changed.rename(changed.with_name("another.jpg"))
    (tmp_path / "run/record.json").unlink()
    mine, theirs = run_workers(train_each, 2, configs, tmp_path)
    check_equal(mine, theirs)
    assert mine["run"].startswith(f"the images in {own_roads} have changed since {tmp_path}/run was started"), mine


def test_full_disk(roads):
    """The checkpoint does not fit. Both workers give the same message, and nothing is half-written."""
    with small_disk("2m") as disk:
        if not disk:
            pytest.skip("cannot mount a small disk")
        mine, theirs = (
            results["run"] for results in run_workers(train_each, 2, {"run": config(roads, epochs=1)}, disk)
        )
        check_equal(mine, theirs)
        assert f"cannot write {disk}/run/checkpoints/step-" in mine and "the disk is full (" in mine, mine
        files = ["checkpoints/model.pt", "config.toml", "log/rank0.log", "log/rank1.log", "metrics.jsonl"]
        files += ["partition.npz", "partition.png", "state.json"]
        check_equal(sorted(str(path.relative_to(disk / "run")) for path in disk.rglob("*") if path.is_file()), files)


WITHOUT_HOME = """
import sys
from pathlib import Path
from rscd_nb.config import read_config
from rscd_nb.training.train import train

print(train(read_config(sys.argv[1]), sys.argv[2])["steps"])
Path.home().rename(Path(sys.argv[2]) / "home")
"""


@pytest.fixture
def open_folder():
    """A folder that other users may enter and write to, unlike `tmp_path`."""
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o777)
        yield Path(folder)


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("setpriv"), reason="changing the user needs root and setpriv")
def test_without_a_home_directory(roads, open_folder):
    """A container's user may have no passwd entry and no HOME, which torch, matplotlib and W&B look for."""
    cfg = config(shutil.copytree(roads, open_folder / "roads"), max_steps=1, wandb=True)
    save_config(cfg, toml := open_folder / "homeless.toml")
    capabilities = [f"--{kind}-caps=+dac_override,+dac_read_search" for kind in ("inh", "ambient")]
    stranger = ["setpriv", "--reuid", "12345", "--clear-groups", *capabilities, "env", "-u", "HOME", "-u", "USER"]
    env = os.environ | {"TMPDIR": str(open_folder), "WANDB_MODE": "offline", "PYTHONDONTWRITEBYTECODE": "1"}
    command = [*stranger, sys.executable, "-c", WITHOUT_HOME, toml, open_folder / "homeless"]
    done = subprocess.run(command, env=env, cwd=open_folder, capture_output=True, text=True)
    assert (done.stdout, done.returncode) == ("1\n", 0), done.stderr[-3000:]
    assert not (open_folder / "~").exists()
    check_equal(len(list(open_folder.glob("homeless/wandb/offline-run-*"))), 1)
