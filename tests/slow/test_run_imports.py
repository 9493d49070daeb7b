"""`rscd run` imports none of the study's large dependencies, in the launcher or in a worker."""

import os
import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from rscd_nb.launcher.connection import free_ports

ROOT = Path(__file__).resolve().parents[2]
OF_THE_STUDY = {"PIL", "pyarrow", "pandas", "torchvision", "wandb"}

SCRIPT = """
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters())
for _ in range(3):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
dist.destroy_process_group()
"""


class Imports(unittest.TestCase):
    """Python lists the imports of every process on stderr."""

    def test_one_machine_and_two(self):
        machines = f"--machines 2 --meet 127.0.0.1:{free_ports(1)[0]}"
        environment = os.environ | {"PYTHONPROFILEIMPORTTIME": "1", "PYTHONPATH": str(ROOT), "CUDA_VISIBLE_DEVICES": ""}
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (folder / "train.py").write_text(SCRIPT)
        launchers = {}
        for name, options in {"alone": "", "first": machines, "second": machines}.items():
            command = [sys.executable, "-m", "rscd_nb.cli", "run", "--nproc", "1", *options.split(), "train.py"]
            with open(folder / name, "w") as log:
                launchers[name] = subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log)
            self.addCleanup(launchers[name].kill)
        for name, launcher in launchers.items():
            code, text = launcher.wait(600), (folder / name).read_text()
            self.assertEqual(code, 0, re.sub(r"import time:.*\n", "", text))
            imported = re.findall(r"import time:.*\| +([\w.]+)", text)
            self.assertEqual(imported.count("rscd_nb.scripts.worker"), 2)  # the launcher and its worker
            self.assertEqual({module.partition(".")[0] for module in imported} & OF_THE_STUDY, set(), name)


if __name__ == "__main__":
    unittest.main()
