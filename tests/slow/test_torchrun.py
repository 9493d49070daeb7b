"""The plain torchrun command of the cluster page trains one run with real workers."""

import json
import os
import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import nbformat

from rscd_nb.data.synthetic import write_synthetic

ROOT = Path(__file__).resolve().parents[2]
SMALL = (
    "{model: narrow_resnet, width: 8, crop: 32, val_resize: 32, val_crop: 32, batch_size: 8, max_steps: 2,"
    " bn_images: 8, precision: fp32, device: cpu, wandb: false}"
)


def command_on(page: str) -> str:
    """The torchrun command of a Markdown file."""
    text = (ROOT / page).read_text(encoding="utf-8")
    (command,) = re.findall(r"^torchrun .*?'$", text, re.M | re.S)
    return command


class Torchrun(unittest.TestCase):
    def test_each_rank_executes_the_experiment(self) -> None:
        command = command_on("docs/cluster.md")
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name in ("nbs", "config"):
            (folder / name).symlink_to(ROOT / name)
        write_synthetic(folder / "data/RSCD", train=27, val=27)
        command = command.removesuffix("'") + f' -y "overrides: {SMALL}"\''
        activated = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        activated["PET_LOCAL_ADDR"] = "127.0.0.1"  # a container's host name may not resolve
        subprocess.run(command, shell=True, cwd=folder, env=activated, check=True, timeout=600)

        record = json.loads((folder / "runs/mine/record.json").read_text())
        self.assertEqual((record["world_size"], record["simulated"], record["steps"]), (2, False, 2))
        self.assertGreater(record["bytes_sent"], 0)
        for rank in range(2):
            cells = nbformat.read(folder / f"rank{rank}.ipynb", 4).cells
            self.assertEqual({cell.metadata.papermill.status for cell in cells}, {"completed"})
