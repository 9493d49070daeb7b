"""The sparse stream against the stream between pairs, on the schedules that `auto` computes for each.

    python config/study/sparse_stream.py GPT        (20 minutes on one core)
    python config/study/sparse_stream.py CIFAR-10   (20 minutes; needs the images of config/data/cifar10.toml)

It appends to a table in runs/, and resumes from it. Both streams get the same weights, batches and learning rate. The
seeds are not those on which the sparse stream's constants were chosen. The records are from Python 3.11.7."""

import sys
import sysconfig
from collections.abc import Iterator
from functools import cache
from itertools import islice, product
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from small_tasks import CONTEXT, TASKS, Batch, append, images, stored
from torch import Tensor
from torch.nn.functional import cross_entropy
from tqdm import tqdm

from rscd_nb.algorithms.simulate import make_workers
from rscd_nb.config import TrainConfig
from rscd_nb.distributed.comm.process_group import World, process_group
from rscd_nb.distributed.replica.options import default_topology
from rscd_nb.distributed.streaming.auto_schedule import Conditions, choose_schedule
from rscd_nb.distributed.topology import make_topology
from rscd_nb.models.gpt import encode, random_batch

TABLE = Path("runs/sparse_stream.csv")
RESNET50, STEP, LATENCY = 23_600_000, 0.07, 0.02  # weights; seconds
PAYLOAD = 0.96  # of a link's bandwidth, without the headers of TCP
BATCH, ALPHA = {"GPT": 4, "CIFAR-10": 16}, 0.3  # per replica; of the Dirichlet distribution
ADAMW: dict[str, Any] = {"optimizer": "adamw", "beta2": 0.95, "weight_decay": 0.05}


class Case(NamedTuple):
    """A training that both streams run."""

    task: str
    steps: int
    optimizer: dict[str, Any]
    replicas: tuple[int, ...] = (3, 4, 8)
    mbit: int = 100
    seeds: range = range(21, 24)


CASES = {
    "fine-tuning": Case("GPT", 376, ADAMW | {"lr": 2e-3}),
    "30 Mbit/s": Case("GPT", 1560, ADAMW | {"lr": 4e-3}, (4,), 30, range(21, 22)),
    "15 Mbit/s": Case("GPT", 1560, ADAMW | {"lr": 4e-3}, (4,), 15, range(21, 22)),
    "long training": Case("GPT", 6240, ADAMW | {"lr": 4e-3}, (3, 4), seeds=range(21, 22)),
    "label skew": Case("CIFAR-10", 520, ADAMW | {"lr": 16e-3}),
    "SGD": Case("CIFAR-10", 520, {"optimizer": "sgd", "weight_decay": 5e-4, "lr": 0.1}),
}


@cache
def pretrained() -> dict[str, Tensor]:
    """The weights of the GPT after training on the source code of Python's standard library."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = encode("".join(file.read_text(errors="replace") for file in files))
    torch.manual_seed(0)
    model = TASKS["GPT"].model()
    optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95), fused=True)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 4e-3, total_steps=1560, cycle_momentum=False)
    for _ in range(1560):
        inputs, targets = random_batch(text, 16, CONTEXT)
        optimizer.zero_grad()
        cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        schedule.step()
    return model.state_dict()


def skewed_batches(replicas: int, seed: int) -> Iterator[Batch]:
    """Batches whose consecutive parts come from the replicas' own shards."""
    (pixels, labels), draw = images("train"), np.random.default_rng(seed)
    shares = draw.dirichlet([ALPHA] * replicas, 10).cumsum(1)
    owners = (draw.random((len(labels), 1)) > shares[labels.numpy()]).sum(1)
    shards = [np.flatnonzero(owners == replica) for replica in range(replicas)]
    while True:
        chosen = np.concatenate([draw.choice(shard, BATCH["CIFAR-10"]) for shard in shards])
        yield pixels[chosen], labels[chosen]


def schedule_keys(compression: str, replicas: int, mbit: int) -> dict[str, Any]:
    """The keys of a configuration with the schedule of ResNet-50 on this link."""
    topology = "complete" if compression == "sparse" else default_topology(replicas)
    peers = max(len(group) for groups in make_topology(topology, replicas).rounds for group in groups) - 1
    schedule = choose_schedule(Conditions(STEP, PAYLOAD * mbit * 1e6 / 8, LATENCY), peers * RESNET50, compression)
    return {"topology": topology, "wire": compression, "sync_every": schedule.sync_every, "overlap": schedule.overlap}


def train(name: str, compression: str, replicas: int, seed: int) -> dict[str, Any]:
    """The interval, and the final score of the averaged model."""
    case = CASES[name]
    task, keys = TASKS[case.task], case.optimizer | schedule_keys(compression, replicas, case.mbit)
    keys |= {"model": "gpt", "crop": CONTEXT} if case.task == "GPT" else {"crop": 32}  # the shape of the inputs
    keys |= {"strategy": "gossip", "correct_noise": True, "label_smoothing": 0.0, "epochs": 8, "warmup_epochs": 1}
    cfg = TrainConfig(**keys, simulate=replicas, batch_size=replicas * BATCH[case.task])
    torch.manual_seed(seed)
    model, batches = task.model(), task.batches(cfg.batch_size, torch.Generator().manual_seed(seed))
    if name == "fine-tuning":
        model.load_state_dict(pretrained())
    parallel = make_workers(model, cfg, case.steps // cfg.epochs, World.from_env("cpu"))
    for batch in islice(skewed_batches(replicas, seed) if name == "label skew" else batches, case.steps):
        parallel.train_batch(*batch)
    with torch.no_grad():
        score = task.score(parallel.averaged())
    parallel.close()
    return {"task": case.task, "steps": case.steps, "sync_every": cfg.sync_every} | score


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1] not in TASKS:
        sys.exit(__doc__)
    torch.set_num_threads(1)
    cases = {name: case for name, case in CASES.items() if case.task == sys.argv[1]}
    runs = [(name, *run) for name, case in cases.items() for run in product(case.seeds, case.replicas)]
    for (name, seed, replicas), compression in tqdm([*product(runs, ("sparse", "int2"))], unit="run"):
        key = {"case": name, "compression": compression, "replicas": replicas, "seed": seed}
        if not stored(TABLE, **key):
            with process_group(World.from_env("cpu")):
                append(TABLE, key | train(name, compression, replicas, seed))
    print(f"the results are in {TABLE}")
