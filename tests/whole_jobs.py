"""Whole jobs on two machines against one: `python tests/whole_jobs.py [WORD ...]` runs the cases with these words.

The model has ResNet-50's tensors and sleeps instead of computing. Tensors and bandwidth are scaled down alike, so that
messages take as long as ResNet-50's while the CPUs have little to do. The GPU's time for compression is left out.
A job is timed from the wrapper's construction to its last step or evaluation, in new processes. With
Lightning, the time begins with `fit`, and the single machine runs Lightning too."""

import logging
import os
import sys
import time
import warnings
from statistics import median
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import torchvision
from torch import Tensor, nn

import rscd_nb
from rscd_nb.jobs.netlab import network

SCALE, STEPS, RUNS = 64, 600, 3  # the divisor of all sizes; the steps of a job; jobs for each median
BATCH, EPOCH = 10, 200  # examples per step on the faster machine; steps between evaluations


class Case(NamedTuple):
    mbit: float = 100
    latency: float = 0.01  # seconds, one way
    step: float = 0.06  # seconds of sleep for a batch on the faster machine
    evaluates: bool = False
    reduces_loss: bool = False
    optimizer: str = "AdamW"
    slowdown: float = 1.0  # of the second machine, whose batch is that much smaller
    exchanges: bool = True  # False: no wrapper, so that only the loop's own collectives use the link
    lightning: bool = False  # whether Lightning runs the loop, with `GossipStrategy` and without logging
    final_mean: bool = False  # whether the time includes the exact mean that `fit` leaves in the module


CASES = {
    "bare loop": Case(),
    "evaluations": Case(evaluates=True),
    "Adamax": Case(optimizer="Adamax"),
    "slower machine": Case(slowdown=2.5),
    "collective": Case(reduces_loss=True),
    "collective, no exchange": Case(reduces_loss=True, exchanges=False),
    "bare loop, 40 ms": Case(latency=0.04),
    "collective, 40 ms": Case(latency=0.04, reduces_loss=True),
    "collective, 40 ms, no exchange": Case(latency=0.04, reduces_loss=True, exchanges=False),
    "Lightning, 40 ms": Case(latency=0.04, lightning=True),
    "Lightning, 40 ms, final mean": Case(latency=0.04, lightning=True, final_mean=True),
    "short steps, 300 Mbit/s, 40 ms": Case(300, 0.04, step=0.045),
}


class Sleeper(nn.Module):
    def __init__(self, seconds_per_example: float) -> None:
        super().__init__()
        with torch.device("meta"):
            sizes = [max(1, p.numel() // SCALE) for p in torchvision.models.resnet50(num_classes=27).parameters()]
        torch.manual_seed(0)
        self.weights, self.seconds = nn.ParameterList(0.05 * torch.randn(size) for size in sizes), seconds_per_example
        self.inputs = torch.randn(8, sum(sizes), generator=torch.Generator().manual_seed(dist.get_rank()))

    def forward(self, batch: list[int]) -> Tensor:
        end = time.perf_counter() + self.seconds * len(batch)
        loss = torch.cat(list(self.weights)) @ self.inputs[batch[0] % 8]
        time.sleep(max(0, end - time.perf_counter()))
        return loss


def train(model: Any, case: Case, sizes: list[int], steps: int) -> None:
    options = {"fused": True} if case.optimizer == "AdamW" else {"foreach": True}
    optimizer = getattr(torch.optim, case.optimizer)(model.parameters(), **options)
    for step, batch in enumerate(rscd_nb.DistributedBatchSampler(range(steps * sum(sizes)), sizes), 1):
        optimizer.zero_grad()
        loss = model(batch)
        loss.backward()
        optimizer.step()
        if case.reduces_loss:
            dist.all_reduce(loss.detach().clone())
        if case.evaluates and step % EPOCH == 0:
            with model.averaged():
                pass


def seconds_alone(case: Case, steps: int = 40) -> float:
    """The settled step time of the faster machine, with the same optimizer."""
    model, alone = Sleeper(case.step / BATCH), Case(optimizer=case.optimizer)
    train(model, alone, [BATCH] * 2, 5)
    began = time.perf_counter()
    train(model, alone, [BATCH] * 2, steps)
    return (time.perf_counter() - began) / steps


def job(case: Case) -> tuple[float, float]:
    """The seconds of the job, and those in which the faster machine alone trains on as many examples."""
    dist.init_process_group("gloo")
    sizes, wrapper = [BATCH, round(BATCH / case.slowdown)], rscd_nb.GossipDataParallel
    before, model = seconds_alone(case), Sleeper(case.step / BATCH * case.slowdown ** dist.get_rank())
    dist.barrier()
    began = time.perf_counter()
    model = wrapper(model, sync_every="auto") if case.exchanges else model
    train(model, case, sizes, STEPS)
    dist.barrier()
    seconds = time.perf_counter() - began
    return seconds, (before + seconds_alone(case)) / 2 * STEPS * sum(sizes) / BATCH


def fit(case: Case, steps: int, is_alone: bool) -> list[float]:
    """Train with Lightning. Return the times at which `fit` began, each step ended, and `fit` ended."""
    import lightning

    from rscd_nb.lightning import GossipStrategy

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.sleeper = Sleeper(case.step / BATCH)

        def training_step(self, batch: list[int], index: int) -> torch.Tensor:
            return self.sleeper(batch)

        def on_train_batch_end(self, *args: object) -> None:
            times.append(time.perf_counter())

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), fused=True)

    quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
    machines = {} if is_alone else {"strategy": GossipStrategy(sync_every="auto"), "num_nodes": 2}
    trainer = lightning.Trainer(accelerator="cpu", devices=1, max_epochs=1, **machines, **quiet)
    module, batches = Module(), [[step] * BATCH for step in range(steps)]
    dist.barrier()
    times = [time.perf_counter()]
    trainer.fit(module, iter(batches))
    return [*times, time.perf_counter()]


def lightning_job(case: Case) -> tuple[float, float]:
    """As `job`, with Lightning."""
    os.environ["NODE_RANK"] = os.environ["RANK"]
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    dist.init_process_group("gloo")
    before, times, after = fit(case, 45, True), fit(case, STEPS, False), fit(case, 45, True)
    ends = [None, None]
    dist.all_gather_object(ends, times[-1 if case.final_mean else -2] - times[0])
    return max(ends), (before[45] - before[5] + after[45] - after[5]) / 80 * STEPS * 2


def speedup(case: Case) -> float:
    with network(2, None, case.latency) as net:
        net.use_reno()
        net.limit(case.mbit / SCALE, SCALE)
        seconds, alone = net.run_workers(lightning_job if case.lightning else job, case)[0]
    return alone / seconds


if __name__ == "__main__":
    found = {name: [] for name in CASES if any(word in name for word in sys.argv[1:] or [""])}
    for run in range(1, RUNS + 1):
        for name, ratios in found.items():
            ratios.append(speedup(CASES[name]))
            print(f"run {run} of {RUNS}, {name}: {ratios[-1]:.2f}", flush=True)
    print("\nexamples per second / one machine: median (range)")
    for name, ratios in found.items():
        print(f"{name:32} {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")
