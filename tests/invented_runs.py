"""Run folders with invented results, for the tests of reports."""

import json
from pathlib import Path

import numpy as np

from rscd_nb.config import Config
from rscd_nb.core import write_atomic
from rscd_nb.data.rscd import CLASSES


def invent(name, cfg: Config, rng, top1=70.0, classes=CLASSES, **facts):
    """The record and the metrics of a finished run of eight workers; `facts` replace keys of the record."""
    train, n = cfg.train, len(classes)
    right = np.clip(top1 / 100 + 0.1 * np.sin(np.arange(n)) + rng.normal(0, 0.02, n), 0, 1)
    confusion = np.diag(rng.binomial(200, right))
    for k in range(n):
        near = 0.5 ** np.abs(np.arange(n) - k) * (np.arange(n) != k)
        confusion[k] += rng.multinomial(200 - confusion[k, k], near / near.sum())
    top1, pace, steps = 100 * confusion.trace() / confusion.sum(), rng.uniform(14, 16), 1000 * n // train.batch_size
    pace *= 1.3 if train.strategy == "allreduce" else 1
    lines = []
    for epoch in range(1, train.epochs + 1):
        share = 1 - (1 - epoch / train.epochs) ** 3
        lines.append(
            {"kind": "epoch", "epoch": epoch, "step": epoch * steps, "train_seconds": epoch * pace}
            | {"top1": top1 * share, "top5": (100 + top1) / 2 * share, "val_loss": 3.3 - top1 * share / 30}
            | {"train_loss": 3.3 - 2 * share, "confusion": confusion.tolist()}
        )
    counts = {"train": [1000] * n, "val": [200] * n}
    record = {
        "run": name,
        "arm": train.name,
        "data": {"name": cfg.data.name, "split": cfg.data.split, "classes": [*classes], "counts": counts},
        "config": json.loads(json.dumps(cfg.model_dump(mode="json")), parse_constant=str),
        "seeds": {"train": train.seed, "partition": cfg.data.partition_seed},
        "final": {key: lines[-1][key] for key in ("top1", "top5", "val_loss", "train_loss", "epoch")},
        "confusion": confusion.tolist(),
        "steps": lines[-1]["step"],
        "times": {"train_seconds": lines[-1]["train_seconds"], "total_seconds": 2000.0},
        "images_per_s": 1000 * n / pace,
        "bytes_sent": 94e6 * lines[-1]["step"] * (1.75 if train.strategy == "allreduce" else 1),
        "versions": {"python": "3.11.7", "torch": "2.14.1", "decent-dp": "0.2.3"},
    }
    machine = {"world_size": 8, "workers_per_node": 4, "parameters": 23_563_355, "device": "cuda", "gpu": "NVIDIA A40"}
    return record | machine | facts, lines


def write(folder: Path, record: dict, lines: list[dict]) -> None:
    write_atomic(folder / record["run"] / "record.json", json.dumps(record))
    write_atomic(folder / record["run"] / "metrics.jsonl", "".join(json.dumps(line) + "\n" for line in lines))
