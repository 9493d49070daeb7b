"""A tiny GPT and a tiny ResNet that train in under a minute, and resumable tables for the studies that use them.

The text is Python's own documentation, so its losses are comparable only within one version of Python."""

import platform
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import pandas as pd
import torch
from torch import Tensor, nn, optim
from torch.nn.functional import cross_entropy
from torchvision.io import decode_image

from rscd_nb.benchmarks.language import texts
from rscd_nb.core import write_atomic
from rscd_nb.models.gpt import GPT, random_batch
from rscd_nb.models.model import narrow_resnet
from rscd_nb.training.track import provenance

IMAGES, CONTEXT, TUNING_SEED = Path("data/cifar10"), 32, 0
Batch = tuple[Tensor, Tensor]


class Task(NamedTuple):
    """A model with its data."""

    model: Callable[[], nn.Module]
    batches: Callable[[int, torch.Generator], Iterator[Batch]]  # of a given size
    score: Callable[[nn.Module], dict[str, float]]


def text_batches(size: int, draw: torch.Generator) -> Iterator[Batch]:
    text = texts()[0]
    while True:
        yield random_batch(text, size, CONTEXT, draw)


def text_score(model: nn.Module) -> dict[str, float]:
    pieces = texts()[1].unfold(0, CONTEXT + 1, CONTEXT)
    return {"loss": cross_entropy(model(pieces[:, :-1]), pieces[:, 1:]).item()}


@cache
def images(split: str) -> Batch:
    """All images of a split, normalized and in a fixed random order, and their labels."""
    classes = sorted((IMAGES / split).iterdir())
    files = [(file, label) for label, folder in enumerate(classes) for file in sorted(folder.iterdir())]
    files = [files[k] for k in torch.randperm(len(files), generator=torch.Generator().manual_seed(0))]
    pixels = torch.stack([decode_image(str(file)) for file, _ in files]).to(memory_format=torch.channels_last)
    return pixels.float().sub_(120).div_(64), torch.tensor([label for _, label in files])


def image_batches(size: int, draw: torch.Generator) -> Iterator[Batch]:
    pixels, labels = images("train")
    while True:
        for chosen in torch.randperm(len(labels), generator=draw).split(size)[:-1]:
            yield pixels[chosen], labels[chosen]


def image_score(model: nn.Module) -> dict[str, float]:
    optim.swa_utils.update_bn(images("train")[0][:2048].split(128), model)
    pixels, labels = images("test")
    logits = torch.cat([model.eval()(batch) for batch in pixels.split(128)])
    return {
        "loss": cross_entropy(logits, labels).item(),
        "top1": 100 * (logits.argmax(1) == labels).float().mean().item(),
    }


TASKS = {
    "GPT": Task(lambda: GPT(context=CONTEXT, width=48, depth=2, heads=2), text_batches, text_score),
    "CIFAR-10": Task(lambda: narrow_resnet(10, width=8), image_batches, image_score),
}


def best_rate(loss: Callable[[float], float], lr: float) -> float:
    """A learning rate with a lower loss than half and twice that rate, searched from `lr`."""
    while (best := min((lr, lr / 2, lr * 2), key=loss)) != lr:
        lr = best
    return lr


def stored(table: Path, **key: Any) -> list[dict[str, Any]]:
    """The rows of a table that have these values."""
    rows = pd.read_csv(table, dtype={"commit": str}).to_dict("records") if table.exists() else []
    return [row for row in rows if key.items() <= row.items()]


@cache
def origin() -> dict[str, str]:
    return {"commit": str(provenance()["git_commit"])[:12], "python": platform.python_version()}


def append(table: Path, *rows: dict[str, Any]) -> None:
    extended = pd.DataFrame([*stored(table), *(row | origin() for row in rows)])
    write_atomic(table, extended.to_csv(index=False, float_format="%.5g"))
