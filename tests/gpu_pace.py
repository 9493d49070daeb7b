"""Step times at a GPU's pace, on emulated links: `python tests/gpu_pace.py [WORD ...]` runs the cases with these words.

The model has ResNet-50's tensors and sleeps instead of computing. Tensors and bandwidth are scaled down alike, so that
messages take as long as ResNet-50's while the CPUs have little to do. The GPU's time for compression is left out."""

import random
import sys
import time
from statistics import fmean
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import torchvision
from torch import Tensor, nn

from rscd_nb import parallelize
from rscd_nb.jobs.netlab import Network, network

SCALE, STEP, SETTLING, TIMED = 64, 0.06, 200, 200  # the divisor of all sizes, seconds, steps, steps


class Case(NamedTuple):
    rates: tuple[float, ...]  # Mbit/s, one after the other
    latency: float  # seconds, one way
    machines: int = 2
    variation: float = 0.0  # of each step's compute time, uniform and independent on each machine


CASES = {
    "two, 1 Gbit/s, 1 ms": Case((1000,), 0.001),
    "two, 100 Mbit/s, 10 ms": Case((100,), 0.01),
    "two, 30 Mbit/s, 50 ms": Case((30,), 0.05),
    "four, 1 Gbit/s, 1 ms": Case((1000,), 0.001, machines=4),
    "four, 100 Mbit/s, 10 ms": Case((100,), 0.01, machines=4),
    "four, 30 Mbit/s, 50 ms": Case((30,), 0.05, machines=4),
    "varying steps": Case((100,), 0.01, variation=0.3),
    "changing link": Case((100, 25, 100), 0.01),
}


class Sleeper(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        with torch.device("meta"):
            sizes = [max(1, p.numel() // SCALE) for p in torchvision.models.resnet50(num_classes=27).parameters()]
        self.weights, self.inputs = nn.ParameterList(map(torch.zeros, sizes)), torch.randn(8, sum(sizes))

    def forward(self, seconds: float) -> Tensor:
        end = time.perf_counter() + seconds
        loss = torch.cat(list(self.weights)) @ self.inputs[random.randrange(8)]
        time.sleep(max(0, end - time.perf_counter()))
        return loss


def step_times(model: nn.Module, optimizer: torch.optim.Optimizer, steps: int, variation: float) -> list[float]:
    seconds = []
    for _ in range(steps):
        began = time.perf_counter()
        optimizer.zero_grad()
        model(STEP * random.uniform(1 - variation, 1 + variation)).backward()
        optimizer.step()
        seconds.append(time.perf_counter() - began)
    return seconds


def measure(net: Network, case: Case) -> list[float]:
    """For each rate, the settled step time as a multiple of training alone, which is timed before and after."""
    dist.init_process_group("gloo")
    random.seed(dist.get_rank())
    model: Any = parallelize(Sleeper(), sync_every="auto")
    alone, together = ((each, torch.optim.AdamW(each.parameters(), fused=True)) for each in (Sleeper(), model))
    baseline, settled = step_times(*alone, 25, 0)[5:], []
    for k, mbit in enumerate(case.rates):
        if k and dist.get_rank() == 0:
            net.limit(mbit / SCALE)
        settled.append(fmean(step_times(*together, SETTLING + TIMED, case.variation)[SETTLING:]))
    baseline += step_times(*alone, 25, 0)[5:]
    dist.barrier()
    return [seconds / fmean(baseline) for seconds in settled]


if __name__ == "__main__":
    for name, case in CASES.items():
        if any(word in name for word in sys.argv[1:] or [""]):
            with network(case.machines, case.rates[0] / SCALE, case.latency) as net:
                ratios = net.run_workers(measure, net, case)[0]
            print(f"{name}: {', '.join(f'{ratio:.2f}' for ratio in ratios)} times training alone", flush=True)
