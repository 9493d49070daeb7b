"""A script that raises an error with messages in flight exits with code 1, not with SIGABRT.

The file is also that script. Rank 1 sends its last messages while the interpreter of rank 0 shuts down."""

import atexit
import os
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path
from typing import Any
from unittest.mock import patch

STEPS, LATE = 12, 3  # the messages of the last steps are late


def fail(kind: str, rank: int, folder: Path) -> None:
    atexit.register((folder / f"exit-{rank}").touch)  # before torch is imported, so that it runs last

    import pretend_gpu
    import pretend_nccl
    import torch
    import torch.distributed as dist

    from rscd_nb import GossipDataParallel
    from rscd_nb.distributed.comm.link import Link

    device, backend = (pretend_gpu.install(), pretend_nccl.install()) if kind == "pretend" else (kind, "gloo")
    dist.init_process_group(backend, store=dist.FileStore(str(folder / "store"), 2), rank=rank, world_size=2)
    options: dict[str, Any] = {"sync_every": "auto"} if kind == "cpu" else {"sync_every": 8, "overlap": 4}
    with patch("rscd_nb.distributed.comm.workers.measure_link", return_value=Link(1e6, 1.0)):
        model = GossipDataParallel(torch.nn.Linear(256, 256).to(device), **options)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(STEPS):
        optimizer.zero_grad()
        model(torch.randn(4, 256).to(device)).square().mean().backward()
        while rank and step == STEPS - LATE and not (folder / "exit-0").exists():
            time.sleep(0.01)
        optimizer.step()
    raise ValueError("a mistake in the script")


class ErrorAtExit(unittest.TestCase):
    def check(self, kind: str) -> None:
        variables = {"GLOO_SOCKET_IFNAME": "lo", "LOCAL_RANK": "0", "PYTHONPATH": str(Path(__file__).parent.parent)}
        with tempfile.TemporaryDirectory() as folder:
            commands = ([sys.executable, __file__, kind, str(rank), folder] for rank in range(2))
            ranks = [
                subprocess.Popen(c, env=os.environ | variables, stderr=subprocess.PIPE, text=True) for c in commands
            ]
            errors = [process.communicate(timeout=300)[1] for process in ranks]
        self.assertEqual([process.returncode for process in ranks], [1, 1], errors)
        self.assertIn("ValueError: a mistake in the script", errors[0].splitlines()[-1])

    def test_timed_transfers_on_the_cpu(self) -> None:
        self.check("cpu")

    def test_gloo_route(self) -> None:
        from pretend_gpu import why_unavailable

        if why := why_unavailable():
            self.skipTest(why)
        self.check("pretend")


if __name__ == "__main__":
    fail(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]))
