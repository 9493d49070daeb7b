"""A researcher's parts, and a small folder of images to train them on."""

import json
from pathlib import Path

import numpy as np
import torch
from PIL import Image

from rscd_nb.algorithms.gossip import Gossip

SMALL = dict(model="narrow_resnet", width=8, crop=32, val_resize=32, val_crop=32, batch_size=16, epochs=2)
SMALL |= dict(bn_images=16, device="cpu", wandb=False)


def write_project(folder):
    """Three unbalanced classes from four days, data.toml, train.toml, and this file as parts.py."""
    rng = np.random.default_rng(0)
    for split, sizes in {"train": (24, 16, 8), "val": (4, 4, 4), "test": (5, 5, 3)}.items():
        for label, size in enumerate(sizes):
            (place := folder / "images" / split / f"c{label}").mkdir(parents=True)
            for k in range(size):
                pixels = rng.integers(60 * label, 60 * label + 120, (32, 32, 3), dtype="uint8")
                Image.fromarray(pixels).save(place / f"2022010{k % (4 - label)}{k:03}.jpg")
    (folder / "data.toml").write_text('root = "images"\n')
    (folder / "train.toml").write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in SMALL.items()))
    (folder / "parts.py").write_text(Path(__file__).read_text())


def by_day(labels, paths, workers, rng, first=0):
    "Each worker is a <i>vehicle</i>."
    days = np.array([int(Path(path).name[7]) for path in paths])
    return [np.flatnonzero((days + first) % workers == rank) for rank in range(workers)]


def weighted(counts, worker_counts, power=1.0):
    "Class weights $n_c^{-p}$."
    return torch.nn.CrossEntropyLoss(counts**-power)


class Damped(Gossip):
    "Gossip with damped gradients."

    gamma: float = 1.0

    def update(self, bucket):
        for p in bucket.params:
            p.grad.mul_(self.gamma)
        super().update(bucket)
