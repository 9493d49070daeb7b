"""On badly scaled inputs, rounding costs the stream and the fallback to All-Reduce at most a tenth of the loss."""

import unittest
from typing import Any

import pytest
import torch
import torch.distributed as dist
from loguru import logger
from torch import Tensor, nn
from torch.nn.functional import mse_loss

from rscd_nb import GossipDataParallel
from rscd_nb.distributed.streaming.auto_schedule import Conditions, choose_schedule, for_replicas
from rscd_nb.jobs.launch import run_workers

ONE, SEVERAL, ALL = (1000,), (1000, 300, 100, 30), (300,) * 16  # scales of the first input columns


def automatic(mbit: int) -> dict[str, Any]:
    """The schedule that `auto` chooses for ResNet-50 at 60 ms per step."""
    schedule = choose_schedule(Conditions(0.06, mbit * 1e6 / 8, 0.02), 23_600_000, "int2")
    return for_replicas(schedule, dist.get_world_size())._asdict()


def final_loss(
    width: int, scales: tuple, kind: type, lr: float, steps: int, seed: int = 0, batch: int = 32, **options: Any
) -> float:
    """Train an MLP, and return the test loss of the averaged model."""
    torch.manual_seed(seed)
    truth, columns = torch.randn(16), torch.tensor([*scales, *[1.0] * (16 - len(scales))])

    def examples(n: int) -> tuple[Tensor, Tensor]:
        z = torch.randn(n, 16)
        return z * columns, (z @ truth + z[:, 4] * z[:, 5])[:, None] / 4 + 0.1 * torch.randn(n, 1)

    model = GossipDataParallel(nn.Sequential(nn.Linear(16, width), nn.ReLU(), nn.Linear(width, 1)), **options)
    optimizer, held_out = kind(model.parameters(), lr), examples(512)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    torch.manual_seed(100 * seed + dist.get_rank() + 1)
    for _ in range(steps):
        x, y = examples(batch)
        optimizer.zero_grad()
        mse_loss(model(x), y).backward()
        optimizer.step()
        schedule.step()
    with model.averaged(), torch.no_grad():
        return mse_loss(model.module(held_out[0]), held_out[1]).item()


def check_cost(*task: Any, **options: Any) -> None:
    rounded, exact = final_loss(*task, **options), final_loss(*task, **options | {"compression": "fp32"})
    assert rounded < 1.1 * exact, (task, options, rounded, exact)


def unused_rows() -> None:
    logger.remove()
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    table = nn.Embedding(64, 48)
    model = GossipDataParallel(nn.Sequential(table, nn.Linear(48, 48)), sync_every=3, overlap=1, compression="int2")
    optimizer, before = torch.optim.Adam(model.parameters(), 0.01), table.weight.detach().clone()
    torch.manual_seed(dist.get_rank())
    for _ in range(12):
        optimizer.zero_grad()
        model(2 * torch.randint(32, (16,))).square().mean().backward()
        optimizer.step()
    with model.averaged():
        moved = (table.weight - before).abs()
    assert moved[1::2].max() < 1e-6 and moved[::2].max() > 0.01
    dist.barrier()


def streams() -> None:
    logger.remove()
    dist.init_process_group("gloo")
    for width, scales, mbit, steps in ((64, ONE, 30, 250), (512, SEVERAL, 100, 100), (8192, ONE, 30, 100)):
        check_cost(width, scales, torch.optim.AdamW, 0.1 * width**-0.5, steps, **automatic(mbit))
    dist.barrier()


def fallbacks() -> None:
    logger.remove()
    dist.init_process_group("gloo")
    for width, scales in ((64, SEVERAL), (1024, ALL), (8192, SEVERAL)):
        check_cost(width, scales, torch.optim.Adamax, 0.02, 150)
    dist.barrier()


class Rounding(unittest.TestCase):
    def test_unused_rows_stay(self) -> None:
        run_workers(unused_rows, 4)

    @pytest.mark.slow
    def test_stream(self) -> None:
        run_workers(streams, 4)

    @pytest.mark.slow
    def test_fallback(self) -> None:
        run_workers(fallbacks, 2)
