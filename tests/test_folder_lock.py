"""Of two trainings in one folder, the second is refused and changes nothing."""

import multiprocessing
import time
from multiprocessing.synchronize import Event
from pathlib import Path

import pytest

from rscd_nb.config import Config, DataConfig, TrainConfig, read_config
from rscd_nb.core import UserError
from rscd_nb.data.synthetic import write_synthetic
from rscd_nb.jobs.launch import launch, run_workers
from rscd_nb.jobs.run_names import find_run
from rscd_nb.training.run import Run
from rscd_nb.training.train import train

pytestmark = pytest.mark.slow

REFUSAL = "is being written by another process"


def config(root: Path, lr: float) -> Config:
    sizes = dict(model="narrow_resnet", width=8, crop=16, val_resize=16, val_crop=16, bn_images=0, batch_size=16)
    train = TrainConfig.model_validate(sizes | dict(epochs=1, lr=lr, device="cpu", wandb=False))
    return Config(data=DataConfig(root=root, loader="torchvision"), train=train)


def stay_open(cfg: Config, folder: Path, ready: Event) -> None:
    run = Run(cfg, folder)
    run.wrap(run.build_model())
    ready.set()
    time.sleep(600)


def refusal(cfg: Config, folder: Path) -> str:
    with pytest.raises(UserError) as raised:
        train(cfg, folder)
    return str(raised.value)


def test_second_training_is_refused_until_the_first_has_ended(tmp_path):
    root = write_synthetic(tmp_path / "roads", train=54, val=27)
    first, second = config(root, 0.01), config(root, 0.001)
    folder, fork = find_run(first, 1, tmp_path / "runs"), multiprocessing.get_context("fork")
    (other := fork.Process(target=stay_open, args=(first, folder, ready := fork.Event()))).start()
    try:
        assert ready.wait(120)
        assert f"{REFUSAL} (process {other.pid} on" in refusal(second, folder)
        assert [REFUSAL in said for said in run_workers(refusal, 2, second, folder)] == [True, True]
        with pytest.raises(UserError, match=REFUSAL):
            launch(first, 1, tmp_path / "runs")
        assert read_config(folder / "config.toml") == first
    finally:
        other.kill()
        other.join()
    assert train(second, folder)["config"]["train"]["lr"] == 0.001
    assert not [*folder.parent.glob(".*.holder")]
