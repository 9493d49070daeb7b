"""Training scripts that releases have stopped, with the state of `gossip_state_dict()`.

`python tests/stored_wrappers.py COMMIT` stores that commit's cases, with the version that Python imports."""

import sys
import tarfile
import tempfile
from copy import deepcopy
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from kept import STORED, different_keys, extract
from torch import Tensor, nn

from rscd_nb import parallelize
from rscd_nb.jobs.launch import run_workers


class Case(NamedTuple):
    """A script. Its files are NAME0.pt, NAME1.pt, ... in stored/wrappers/RELEASE.tar.xz."""

    release: str
    name: str
    workers: int
    model: str  # small, wide or conv
    options: dict[str, Any] = {}  # of `parallelize`
    optimizer: str = "AdamW"
    tolerance: float = 1e-3  # of a weight; another processor may round a compressed value the other way

    @property
    def stop(self) -> int:
        """The number of steps before the checkpoint."""
        return 10 if self.model == "small" else 30


INT4_STREAM = dict(overlap=2, compression="int4")
SCATTERED = dict(method="diloco", exchange="reduce-scatter")
CASES = [
    Case("953d02e", "worker", 2, "small"),
    Case("2c6443c", "worker", 2, "small"),
    Case("5d9be6a", "eight", 8, "small"),
    Case("5d9be6a", "averaged", 2, "small", optimizer="Adamax"),
    Case("5d9be6a", "diloco", 2, "small", dict(method="diloco")),
    Case("36227c89", "eight", 8, "small"),
    Case("36227c89", "fallback", 3, "small", optimizer="Adamax"),
    Case("36227c89", "rare", 2, "small", dict(sync_every=4, order="awc")),
    Case("36227c89", "streaming", 2, "small", dict(method="diloco", sync_every=6, fragments=2, **INT4_STREAM)),
    Case("67dab8b2", "stream", 2, "wide", dict(sync_every=10, **INT4_STREAM), tolerance=0.01),  # an earlier outer step
    Case("67dab8b2", "pairs", 4, "wide", dict(sync_every=3, overlap=2, outer_lr=0.7, outer_momentum=0.6)),
    Case("67dab8b2", "fallback", 2, "wide", optimizer="Adamax"),
    Case("67dab8b2", "auto", 4, "wide", dict(sync_every="auto"), tolerance=0.05),  # timing sets the schedule
    Case("5b11cf54", "adaptive", 2, "conv", dict(sync_every=7, **INT4_STREAM)),
    Case("5b11cf54", "four", 4, "conv", dict(sync_every=9, overlap=2)),
    Case("5b11cf54", "fallback", 2, "conv", optimizer="Adafactor"),
    Case("5b11cf54", "auto", 4, "conv", dict(sync_every="auto"), tolerance=0.05),  # timing sets the schedule
    Case("ed2d1d2b", "sparse", 4, "conv", dict(sync_every=3, overlap=2, compression="sparse")),
    Case("ed2d1d2b", "sparse_sgd", 3, "conv", dict(sync_every=3, overlap=1, compression="sparse"), "SGD"),
    Case("532a79da", "scattered", 3, "conv", SCATTERED | dict(sync_every=4, fragments=2, compression="int4")),
    Case("56f9a075", "rare", 4, "conv", dict(sync_every=9, overlap=2)),
    Case("56f9a075", "frequent", 4, "conv", dict(sync_every=3, overlap=2)),
]
MAX_CONSENSUS_DISTANCE = 0.2
STEPS_AFTER = 10  # from the checkpoint to the weights that are stored as "end"


def build(case: Case) -> tuple[Any, torch.optim.Optimizer]:
    """The wrapped model and its optimizer."""
    torch.manual_seed(0)
    if case.model == "conv":
        layers = nn.Conv2d(4, 48, 3), nn.Flatten(), nn.Tanh(), nn.Linear(48, 48), nn.Tanh(), nn.Linear(48, 1)
    else:
        width = 16 if case.model == "small" else 128
        layers = nn.Linear(8, width), nn.ReLU(), nn.Linear(width, 1)
    model = parallelize(nn.Sequential(*layers).to(memory_format=torch.channels_last), **case.options)
    return model, getattr(torch.optim, case.optimizer)(model.parameters(), 0.01)


def weights(model: nn.Module) -> Tensor:
    return torch.cat([p.detach().flatten() for p in model.parameters()])


def train(case: Case, model: nn.Module, optimizer: torch.optim.Optimizer, steps: range) -> None:
    for step in steps:
        torch.manual_seed(100 * step + dist.get_rank())
        x = torch.randn(16, 4, 3, 3) if case.model == "conv" else torch.randn(16, 8)
        target = (x[:, :, 0, 0] if case.model == "conv" else x).sum(1, keepdim=True)
        optimizer.zero_grad()
        (model(x) - target).square().mean().backward()
        optimizer.step()


def save(case: Case, folder: str) -> None:
    """In a worker: write the checkpoint, with the weights that training reaches after it."""
    dist.init_process_group("gloo")
    model, optimizer = build(case)
    train(case, model, optimizer, range(case.stop))
    state = dict(model=model.state_dict(), optimizer=optimizer.state_dict(), gossip=model.gossip_state_dict())
    state = deepcopy(state)
    train(case, model, optimizer, range(case.stop, case.stop + STEPS_AFTER))
    torch.save(state | {"end": weights(model)}, Path(folder, f"{case.name}{dist.get_rank()}.pt"))


def resume(case: Case, folder: str) -> dict[str, Any]:
    """In a worker: resume. Returns the consensus distance, the largest error of a weight if "end" is stored, and the
    keys in which the upgraded state differs from a new one."""
    from rscd_nb.base.migrations import GOSSIP_FORMAT  # not earlier: `save` also runs with older releases

    state = torch.load(Path(folder, case.release, f"{case.name}{dist.get_rank()}.pt"), weights_only=True)
    model, optimizer = build(case)
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    model.load_gossip_state_dict(state["gossip"])
    train(case, model, optimizer, range(case.stop, case.stop + STEPS_AFTER))
    result = {"error": (weights(model) - state["end"]).abs().max().item()} if "end" in state else {}
    result["keys"] = different_keys(GOSSIP_FORMAT.upgrade(state["gossip"], case.name), model.gossip_state_dict())
    return result | {"consensus": model.consensus_distance()}


def resume_each(cases: list[Case], folder: str) -> list[dict[str, Any]]:
    dist.init_process_group("gloo")
    return [resume(case, folder) for case in cases]


def resumed(cases: list[Case]) -> list[tuple[Case, dict[str, Any]]]:
    """Each case with each rank's result of `resume`. Cases of one size share their workers."""
    results = []
    with tempfile.TemporaryDirectory() as folder:
        for release in {case.release for case in cases}:
            extract(STORED / f"wrappers/{release}.tar.xz", Path(folder, release))
        for workers in sorted({case.workers for case in cases}):
            group = [case for case in cases if case.workers == workers]
            for of_rank in run_workers(resume_each, workers, group, folder):
                results += zip(group, of_rank)
    return results


def failures(cases: list[Case]) -> list[str]:
    """The cases whose workers drift apart after resuming, miss the weights that the release reached, or lack keys."""
    return [
        f"{case.release} {case.name}: {result}"
        for case, result in resumed(cases)
        if not (result["consensus"] < MAX_CONSENSUS_DISTANCE and result.get("error", 0) < case.tolerance)
        or result["keys"]
    ]


def main(release: str) -> None:
    """Write stored/wrappers/RELEASE.tar.xz, which must not exist."""
    if not (cases := [case for case in CASES if case.release == release]):
        sys.exit(f"{release} has no case; add one to CASES.")
    with tempfile.TemporaryDirectory() as folder:
        for case in cases:
            run_workers(save, case.workers, case, folder)
        with tarfile.open(STORED / f"wrappers/{release}.tar.xz", "x:xz") as archive:
            archive.add(folder, ".")


if __name__ == "__main__":
    main(*sys.argv[1:])
