"""The appendix's table of streamed optimizers agrees with the records, and the library with the table."""

import re
import unittest
from pathlib import Path

import pandas as pd
import torch

from rscd_nb.distributed.replica.noise import fits
from rscd_nb.distributed.wrapper.loop_check import is_streamable

ROOT = Path(__file__).resolve().parent.parent
MARGINS = {"GPT": 0.03, "CIFAR-10": -1.0}  # as in nbs/experiments/stream_optimizers.ipynb
LABELS = {"AdamW8bit": "bitsandbytes' 8-bit AdamW", "Muon": "Muon, with AdamW for the other parameters"}
DDP, STREAM = 0, 18  # intervals

RUNS = pd.read_csv(ROOT / "reports/records/stream_optimizers.csv").query("seed > 0")
SCORES = RUNS.assign(score=RUNS["top1"].fillna(RUNS["loss"])).pivot(
    index=["optimizer", "task", "seed"], columns="interval", values="score"
)


def passes(name: str) -> bool:
    """Whether an optimizer's deficit against DDP is within the margin of AdamW's, or its stream is no worse."""
    gaps = SCORES[STREAM] - SCORES[DDP]
    for task, margin in MARGINS.items():
        own, adamw = gaps[name, task] / margin, gaps["AdamW", task] / margin
        behind_adamw = (SCORES[STREAM][name, task] - SCORES[STREAM]["AdamW", task]).mean() / margin
        if own.mean() - max(0, adamw[own.index].mean()) > 1 and behind_adamw > 0:
            return False
    return True


def row(name: str) -> str:
    """An optimizer's line in the table."""
    loss, top1 = (SCORES.loc[name, task].mean() for task in MARGINS)
    scores = f"{loss[DDP]:.3f} / {loss[STREAM]:.3f} | {top1[DDP]:.1f} / {top1[STREAM]:.1f}"
    return f"| {LABELS.get(name, name)} | {scores} | {'yes' if passes(name) else 'no'} |"


class StreamedOptimizers(unittest.TestCase):
    def test_table(self):
        page = re.sub(" +", " ", (ROOT / "reports/appendix.md").read_text())
        self.assertFalse(SCORES.isna().any(axis=None))
        for name in RUNS["optimizer"].unique():
            self.assertIn(row(name), page)

    def test_only_those_that_passed_are_streamed(self):
        for name in set(RUNS["optimizer"]) & set(dir(torch.optim)):
            optimizer = getattr(torch.optim, name)([torch.nn.Parameter(torch.ones(2, 2))])
            self.assertEqual(fits(optimizer) or is_streamable(optimizer), passes(name), name)
