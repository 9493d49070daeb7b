"""Time overlapped D-PSGD as an update rule. Run on an idle machine: python config/study/update_rules.py

Each ratio is the median over interleaved blocks. The network is emulated as by `rscd bench network`."""

import resource
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from statistics import median
from typing import Any

import torch
import torch.distributed as dist

from rscd_nb.algorithms.simulate import make_workers
from rscd_nb.benchmarks.steps import random_batch, set_up, time_steps
from rscd_nb.config import TrainConfig
from rscd_nb.distributed.comm.process_group import World, process_group
from rscd_nb.jobs.launch import run_workers
from rscd_nb.jobs.netlab import network
from rscd_nb.models.resnet50 import make_model

RULE, BLOCKS, BATCH = "rscd_nb.algorithms.baselines.dpsgd:DPSGD", 25, 16  # images per worker


def real(model: str) -> list[tuple[float, float]]:
    """Seconds per step of the rule and of decent-dp, in each block."""
    with process_group(World.from_env("cpu")) as world:
        base = dict(model=model, crop=32, batch_size=BATCH * world.size)
        arms = [set_up({"strategy": name}, base, world) for name in (RULE, "decent-dp")]
        blocks = [[time_steps(*arm, seconds=1)["seconds"] for arm in arms] for _ in range(BLOCKS)]
        for parallel, *_ in arms:
            parallel.close()
        dist.barrier()
    return [(ours, theirs) for ours, theirs in blocks]


def simulated(workers: int, blocks: int, **keys: Any) -> str:
    """A step against the forward and backward passes of one model on the same batches, and the growth of memory."""
    cfg = TrainConfig(strategy=RULE, simulate=workers, model="narrow_resnet", crop=32, **keys)
    with process_group(World.from_env("cpu")) as world:
        model, (images, labels) = make_model(cfg, 27), random_batch(cfg, 27, BATCH * workers)
        model(images[:BATCH]).sum().backward()
        before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        parallel, times = make_workers(make_model(cfg, 27), cfg, 1000, world), []
        for _ in range(blocks + 2):
            start = time.process_time()
            parallel.train_batch(images, labels)
            middle = time.process_time()
            for x, y in zip(images.split(BATCH), labels.split(BATCH)):
                model.zero_grad()
                parallel.criterion(model(x), y).backward()
            times.append(((middle - start) / workers, (time.process_time() - middle) / workers))
    grown = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024 / workers
    return f"{workers} simulated workers, {keys}, per worker: {compared(times[2:])}, {grown:.1f} MiB"


def compared(times: list[tuple[float, float]]) -> str:
    ratios, (ours, theirs) = [a / b for a, b in times], (1000 * median(arm) for arm in zip(*times))
    return f"{ours:.1f} against {theirs:.1f} ms, ratio {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def main() -> None:
    torch.set_num_threads(1)
    cases: list[dict[str, Any]] = [dict(workers=32, blocks=5)]
    cases += [dict(workers=n, blocks=2, topology="static-ring", width=16) for n in (32, 128, 256)]
    for case in cases:
        with ProcessPoolExecutor(1, get_context("fork")) as process:  # each has its own peak memory
            print(process.submit(simulated, **case).result(), flush=True)
    print("2 workers, loopback:", compared(run_workers(real, 2, "narrow_resnet")[0]))
    with network(2, 1000) as net:
        print("2 workers, 1 Gbit/s:", compared(net.run_workers(real, "narrow_resnet")[0]))


if __name__ == "__main__":
    main()
