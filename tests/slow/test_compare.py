"""`rscd compare`, typed on two machines."""

import json
import time
import unittest
from contextlib import suppress

import psutil
from test_machines import LIMIT, joined

from rscd_nb.jobs.netlab import obstacle

SCRIPT = """
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
model = DistributedDataParallel(torch.nn.Linear(1000, 100, bias=False))
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
while True:
    optimizer.zero_grad()
    model(torch.randn(16, 1000)).square().mean().backward()
    optimizer.step()
"""
LINE = "compare --machines 2 --meet desk1 --nproc 1 --for 2s --methods ddp-machines,gossip train.py"


def has_worker(launcher):
    """Whether a worker is past Python's own start, and imports torch."""
    with suppress(psutil.Error):
        workers = [p for p in psutil.Process(launcher.pid).children(True) if "execute_script" in " ".join(p.cmdline())]
        return any("libtorch" in part.path for worker in workers for part in worker.memory_maps())


@unittest.skipIf(obstacle(), "no network namespaces here")
class Compare(unittest.TestCase):
    def test_ctrl_c_on_one_machine_and_going_on(self):
        with joined(mbit=20) as machines:
            for machine in machines:
                (machine.folder / "train.py").write_text(SCRIPT)
            typed, end = [machine.rscd(LINE) for machine in machines], time.monotonic() + LIMIT
            while "gossip, for 2 s" not in machines[1].log.read_text() or not has_worker(typed[1]):
                self.assertTrue(typed[1].poll() is None and time.monotonic() < end, machines[1].log.read_text())
                time.sleep(0.1)
            machines[1].press_ctrl_c()  # after the probe and DDP, while gossip begins
            for machine, process in zip(machines, typed):
                self.assertEqual(process.wait(LIMIT), 75, machine.log.read_text())
                self.assertIn("rscd run --method ddp-machines --nproc 1 --machines 2", machine.log.read_text())
                self.assertNotIn("Traceback", machine.log.read_text())

            (machines[1].folder / "runs/compare/trials.json").unlink()  # the first machine's trials count
            for machine, process in [(machine, machine.rscd(LINE)) for machine in machines]:
                self.assertEqual(process.wait(LIMIT), 0, machine.log.read_text())
            first, second = (json.loads((m.folder / "runs/compare/trials.json").read_text()) for m in machines)
            self.assertEqual(*(machine.log.read_text().splitlines()[-1] for machine in machines))
        self.assertEqual(first, second)
        ddp, gossip = first["trials"]
        self.assertEqual(ddp["sent"], 2 * 100_000)  # bf16
        self.assertLess(gossip["sent"], ddp["sent"] / 6)
