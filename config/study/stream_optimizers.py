"""Optimizers without a noise correction, streamed between two replicas, against DDP with the same optimizer.

    python config/study/stream_optimizers.py GPT        (30 minutes on one core)
    python config/study/stream_optimizers.py CIFAR-10   (30 minutes)

It needs bitsandbytes, timm and the images of config/data/cifar10.toml. It resumes from its table in runs/.
Each learning rate is tuned for DDP on seed 0, and the comparison uses the other seeds. An optimizer passes if on both
tasks its mean deficit against DDP exceeds AdamW's on the same seeds (or zero, if that is larger) by at most the task's
margin. There are three seeds. Adamax on the GPT got five more after three had been inconclusive. Muon fails this
test, and is streamed because its stream scores as well as AdamW's or better."""

import importlib
import sys
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from small_tasks import TASKS, TUNING_SEED, append, best_rate, stored
from torch import Tensor, nn, optim
from torch.nn.functional import cross_entropy
from torch.nn.utils import parametrize
from torch.overrides import TorchFunctionMode

from rscd_nb.distributed.comm.process_group import World, process_group
from rscd_nb.distributed.engine import GossipEngine
from rscd_nb.distributed.parts import choose_parts
from rscd_nb.distributed.replica.options import GossipOptions
from rscd_nb.models.gpt import GPT

TABLE = Path("runs/stream_optimizers.csv")
OPTIMIZERS = "Adamax", "Muon", "Adafactor", "AdamW8bit", "Lion"
SEEDS, MORE_SEEDS = range(1, 4), {("GPT", "Adamax"): range(1, 9)}
INTERVAL, OVERLAP, COMPRESSION = 18, 2, "int4"  # auto's choice for ResNet-50 at 60 ms per step and 100 Mbit/s
STEPS = 1260
BATCH = {"GPT": 16, "CIFAR-10": 64}  # of both replicas together
FIRST_RATE = {"GPT": 8e-3, "CIFAR-10": 16e-3}  # where the tuning starts
MARGINS = {"GPT": ("loss", 0.03), "CIFAR-10": ("top1", -1.0)}  # negative if higher is better


class AsMatrix(nn.Module):
    """Stores a convolution's filters as the rows of a matrix, because torch's Muon takes only matrices."""

    def __init__(self, shape: torch.Size) -> None:
        super().__init__()
        self.shape = shape

    def forward(self, matrix: Tensor) -> Tensor:
        return matrix.view(self.shape)

    def right_inverse(self, filters: Tensor) -> Tensor:
        return filters.flatten(1)


class FastBfloat16(TorchFunctionMode):
    """Computes Muon's bf16 products in fp32 and rounds the result, which is much faster on most CPUs."""

    def __torch_function__(self, func: Any, types: Any, args: tuple = (), kwargs: dict | None = None) -> Any:
        if func in (torch.addmm, Tensor.matmul, Tensor.__matmul__) and args[0].dtype == torch.bfloat16:
            return func(*(matrix.float() for matrix in args), **kwargs or {}).bfloat16()
        return func(*args, **kwargs or {})


def make_optimizers(name: str, model: nn.Module, lr: float) -> list[optim.Optimizer]:
    """Muon gets the hidden layers' matrices, and AdamW the other parameters."""
    shared: dict[str, Any] = {"lr": lr, "weight_decay": 0.05}
    if name == "AdamW":
        return [optim.AdamW(model.parameters(), betas=(0.9, 0.95), fused=True, **shared)]
    if name == "Adamax":  # its weight decay is an L2 penalty
        return [optim.Adamax(model.parameters(), lr, foreach=True)]
    if name == "Adafactor":  # its rate is relative to the weights' size
        return [optim.Adafactor(model.parameters(), lr)]
    if name == "Lion":  # as its paper advises, a lower rate and a higher weight decay than AdamW's
        return [importlib.import_module("timm.optim").Lion(model.parameters(), lr, weight_decay=0.5)]
    if name == "AdamW8bit":
        return [
            importlib.import_module("bitsandbytes.optim").AdamW8bit(model.parameters(), betas=(0.9, 0.95), **shared)
        ]
    hidden = model.blocks if isinstance(model, GPT) else nn.Sequential(*list(model.children())[1:-1])
    for layer in [layer for layer in hidden.modules() if isinstance(layer, nn.Conv2d)]:
        parametrize.register_parametrization(layer, "weight", AsMatrix(layer.weight.shape))
    matrices = {id(p): p for p in hidden.parameters() if p.ndim == 2}
    return [
        optim.Muon(matrices.values(), adjust_lr_fn="match_rms_adamw", **shared),
        optim.AdamW([p for p in model.parameters() if id(p) not in matrices], betas=(0.9, 0.95), fused=True, **shared),
    ]


def make_stream(model: nn.Module, optimizers: list[optim.Optimizer], world: World, interval: int) -> GossipEngine:
    """A replica's engine, with a stream for each optimizer as in a script, and the default outer step."""
    options = GossipOptions(compression=COMPRESSION, sync_every=interval, workers_per_node=1, correct_noise=False)
    options.set_stream(overlap=OVERLAP)
    engine = GossipEngine.for_world(model, world, options, choose_parts(options))
    for optimizer in optimizers:
        held = {id(p) for p in optimizer.param_groups[0]["params"]}
        (bucket,) = engine.new_buckets([(name, p) for name, p in model.named_parameters() if id(p) in held])
        engine.connect([bucket])
        engine.begin_exchanges(bucket)
    return engine


def train(task: str, name: str, lr: float, seed: int, interval: int) -> dict[str, float]:
    """The score of the averaged model. Interval 0 is DDP. A seed gives both methods the same weights and batches."""
    models, mailbox = [], {}
    for _ in range(2 if interval else 1):
        torch.manual_seed(seed)
        models.append(TASKS[task].model())
    optimizers = [make_optimizers(name, model, lr) for model in models]
    worlds = [World(rank, 2, 0, 1, torch.device("cpu"), mailbox=mailbox) for rank in range(2 if interval else 0)]
    engines = [make_stream(*replica, interval) for replica in zip(models, optimizers, worlds)]
    batches = TASKS[task].batches(BATCH[task], torch.Generator().manual_seed(seed))
    for step, (inputs, targets) in zip(range(STEPS), batches):
        for engine in engines:
            engine.mix_all(engine.arriving())
        for rank, (x, y) in enumerate(zip(inputs.chunk(2), targets.chunk(2))):
            (cross_entropy(models[rank % len(models)](x), y) * len(models) / 2).backward()
        for engine in engines:
            engine.before_update(engine.buckets)
        for optimizer in sum(optimizers, []):
            optimizer.param_groups[0]["lr"] = lr * min(8 * (step + 1) / STEPS, 8 / 7 * (1 - step / STEPS))
            with FastBfloat16() if isinstance(optimizer, optim.Muon) else torch.no_grad():
                optimizer.step()
            optimizer.zero_grad()
        for pair in zip(*(engine.buckets for engine in engines)):  # the simulated link pairs consecutive messages
            for engine, bucket in zip(engines, pair):
                engine.after_update([bucket])
    with torch.no_grad():
        for same in zip(*(model.parameters() for model in models)):
            same[0].copy_(torch.stack(same).mean(0))
        return TASKS[task].score(models[0])


def result(task: str, name: str, lr: float, seed: int, interval: int = 0) -> dict[str, Any]:
    """Train, unless the table has this run."""
    key = {"task": task, "optimizer": name, "interval": interval, "lr": lr, "seed": seed}
    if not stored(TABLE, **key):
        with process_group(World.from_env("cpu")):
            append(TABLE, key | train(task, name, lr, seed, interval))
    return stored(TABLE, **key)[0]


def tuned_rate(task: str, name: str) -> float:
    """The best learning rate for DDP."""
    first = FIRST_RATE[task] * {"Adafactor": 4, "Lion": 1 / 8}.get(name, 1)
    return best_rate(lambda lr: result(task, name, lr, TUNING_SEED)["loss"], first)


def deficit(task: str, name: str, seeds: range) -> float:
    """How much worse the stream is than DDP, on average and in units of the task's margin."""
    lr, (metric, margin) = tuned_rate(task, name), MARGINS[task]
    gaps = [result(task, name, lr, seed, INTERVAL)[metric] - result(task, name, lr, seed)[metric] for seed in seeds]
    return fmean(gaps) / margin


if __name__ == "__main__":
    if len(sys.argv) != 2 or (task := sys.argv[1]) not in TASKS:
        sys.exit(__doc__)
    torch.set_num_threads(1)
    for name in OPTIMIZERS:
        seeds = MORE_SEEDS.get((task, name), SEEDS)
        excess = deficit(task, name, seeds) - max(0, deficit(task, "AdamW", seeds))
        print(name, "passes" if excess <= 1 else "fails", flush=True)
    print(f"the results are in {TABLE}")
