"""A script without a `__main__` guard runs once, whichever processes the package starts for it."""

import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import pytest

pytestmark = pytest.mark.nightly

SCRIPT = """
import os
from pathlib import Path

print("started", flush=True)

import numpy as np
import torch

from rscd_nb.config import Config, DataConfig, TrainConfig
from rscd_nb.data.loader import train_loader
from rscd_nb.data.pipeline import read_dataset
from rscd_nb.data.synthetic import write_synthetic
from rscd_nb.jobs.launch import run_workers

root = write_synthetic(Path("roads"), train=27, val=27, workers=2)
images = sorted(root.glob("train/*/*.jpg"))
for i in range(20_000):
    os.link(images[i % 27], images[i % 27].with_name(f"link{i}.jpg"))
split = read_dataset(root).train
print(len(split), run_workers(lambda: int(os.environ["RANK"]), 2))

cfg = Config(data=DataConfig(loader="torchvision", decode_threads=1), train=TrainConfig(batch_size=4))
loader = train_loader(cfg, split, {0: np.arange(8)}, 1, torch.device("cpu"))
loader.start = "forkserver"  # as on a GPU
print(len(next(loader.epoch())[0]))
"""


class UnguardedScript(unittest.TestCase):
    def test_generating_listing_workers_and_loading(self):
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "script.py").write_text(SCRIPT)
            done = subprocess.run(
                [sys.executable, "script.py"], cwd=folder, capture_output=True, text=True, timeout=900
            )
        self.assertEqual(done.stdout, "started\n20027 [0, 1]\n4\n", done.stderr)
