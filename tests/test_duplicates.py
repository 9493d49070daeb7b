"""With random labels of two classes, copies of training images do not lift the score above chance."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from rscd_nb.analysis.mistakes import images_of
from rscd_nb.config import Config, DataConfig, TrainConfig
from rscd_nb.data.check import check_dataset
from rscd_nb.data.pipeline import read_dataset
from rscd_nb.data.prepare.split import split_photographs
from rscd_nb.reporting.datasets import data_section
from rscd_nb.reporting.run_set import load_run_set
from rscd_nb.training.train import train

pytestmark = pytest.mark.slow

SMALL = dict(model="narrow_resnet", width=8, crop=16, val_crop=16, val_resize=16, padding=1, flip=False, lr=0.01)
SMALL |= dict(batch_size=32, epochs=20, eval_every=20, wandb=False, device="cpu", bn_images=128)
CLASSES = ("cat", "dog")


@pytest.fixture
def rng() -> np.random.Generator:
    return np.random.default_rng(0)


def scene(rng: np.random.Generator) -> Image.Image:
    return Image.fromarray(rng.integers(0, 256, (4, 4, 3), dtype=np.uint8)).resize((64, 64))


def save(image: Image.Image, path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    image.save(path, quality=90)


def trained(root: Path, test: bool = False) -> dict:
    cfg = Config(data=DataConfig(root=root, loader="torchvision", test=test), train=TrainConfig(**SMALL))
    return train(cfg, root.parent / "runs/one")


def test_exact_copies_are_counted_and_not_scored(tmp_path, rng):
    root = tmp_path / "photos"
    for label in CLASSES:
        for k in range(60):
            image = scene(rng)
            for split in ["train"] + ["val"] * (k < 30) + ["test"] * (k < 5):
                save(image, root / split / label / f"{k}.jpg")
        for k in range(40):
            save(scene(rng), root / ("val" if k < 30 else "test") / label / f"new{k}.jpg")
    record = trained(root, test=True)
    assert (record["val_images"], record["data"]["copies"]) == (60, 60)
    assert (record["test"]["images"], record["test"]["copies"]) == (20, 10)
    assert record["final"]["top1"] < 67
    assert trained(root, test=True)["final"] == record["final"]
    report = load_run_set(tmp_path / "runs")
    assert "left out of the scores on photos: 60 validation images and 10 test images." in next(data_section(report))
    assert len(images_of(report.runs[0], tmp_path / "runs").val) == 60


def test_resized_copies_in_a_given_split_are_found_once(tmp_path, rng, monkeypatch):
    root = tmp_path / "photos"
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for k in range(40):
        save(image := scene(rng), root / "train" / CLASSES[k % 2] / f"{k}.jpg")
        save(image.resize((48, 48)) if k < 30 else scene(rng), root / "val" / CLASSES[k % 2] / f"{k}.jpg")
    data = read_dataset(root)
    assert (data.copies, sorted(int(Path(path).stem) for path in data.val.paths)) == (30, list(range(30, 40)))
    monkeypatch.delattr(Image, "open")
    assert read_dataset(shutil.copytree(root, tmp_path / "on a node")).digest == data.digest


def test_resized_copies_stay_in_one_split(tmp_path, rng):
    root, pairs = tmp_path / "photos", []
    for label in CLASSES:
        for _ in range(60):
            image, names = scene(rng), [f"{label}/{rng.bytes(8).hex()}0a.jpg" for _ in range(2)]
            for name, side in zip(names, (64, 48)):
                save(image.resize((side, side)), root / name)
            pairs.append(names)
    split_photographs(root, share=0.2)
    in_val = [[(root / "val" / name).exists() for name in names] for names in pairs]
    assert (in_val.count([True, True]), in_val.count([False, False])) == (24, 96)
    found = check_dataset(root)
    assert (len(found.twins), found.clean) == (120, True)
    assert trained(root)["final"]["top1"] < 67
