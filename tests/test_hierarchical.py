"""Hierarchical All-Reduce and `GradientMean` on a GPU: the CPU's results, and what a step costs there."""

import math
import unittest
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import pretend_gpu
import pretend_nccl
import torch
import torch.distributed as dist
from device_fixture import Results, why_unavailable
from torch import Tensor, nn

from rscd_nb import parallelize
from rscd_nb.distributed.collectives import GradientMean, average_
from rscd_nb.distributed.hierarchical import HierarchicalAllReduce
from rscd_nb.distributed.transport import Machine

WEIGHTS = 2**14


class Linear(nn.Module):
    """Its gradient is its input, so all devices compute the same bits."""

    def __init__(self, tensors: int, dtype: torch.dtype) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(WEIGHTS // tensors, dtype=dtype) for _ in range(tensors))

    def forward(self, x: Tensor) -> Tensor:
        return (torch.cat(list(self.weights)) * x).sum()


def ours(counts: dict[str, int]) -> int:
    return sum(n for line, n in counts.items() if line != "script")


def costs(action: Callable[[], Any]) -> dict[str, Any]:
    """What the package does on the pretend GPU during an action."""
    for counts in (pretend_gpu.kernels, pretend_gpu.waits, pretend_nccl.launches):
        counts.clear()
    before = pretend_gpu.memory["peak"] = pretend_gpu.memory["now"]
    action()
    found = {"kernels": ours(pretend_gpu.kernels), "waits": ours(pretend_gpu.waits)}
    return found | {"peak": pretend_gpu.memory["peak"] - before, "launches": list(pretend_nccl.launches)}


def train(how: str, tensors: int, dtype: torch.dtype, is_scaled: bool, device: torch.device) -> dict[str, Any]:
    """The gradients of three backward passes, and the costs of the last. With a loss scale the second overflows."""
    model = module = Linear(tensors, dtype).to(device)
    if how == "hook":
        model = parallelize(module, "ddp-machines", compression="int4")
    else:
        machine = Machine((2, 2), dist.get_rank(), device, 60) if how == "machines" else None
        mean = GradientMean(module.parameters(), dist.group.WORLD, "fp32" if how == "exact" else "int4", machine)
    scaler, gradients = torch.amp.GradScaler(device.type, enabled=is_scaled), []
    optimizer = torch.optim.SGD(module.parameters(), 0.0)
    torch.manual_seed(dist.get_rank())
    for step in range(3):
        x = torch.randn(WEIGHTS)
        if is_scaled and (step, dist.get_rank()) == (1, 3):
            x[7] = math.inf
        optimizer.zero_grad()
        found = costs(scaler.scale(model(x.to(device))).backward)
        scaler.step(optimizer)
        scaler.update()
        gradients.append(torch.cat([p.grad.cpu() for p in module.parameters() if p.grad is not None]))
    if how != "hook":
        mean.close()
    return found | {"gradients": torch.stack(gradients).float(), "scale": scaler.get_scale()}


def temporaries(device: torch.device) -> dict[str, float]:
    """Bytes per weight that are allocated at most, in sixteen segments and by `average_`."""
    gradient = torch.ones(2**18, device=device)
    reducer = HierarchicalAllReduce([gradient], dist.group.WORLD, "int4", segment=2**14)
    in_segments = costs(lambda: (reducer.begin(), reducer.add([gradient], [gradient]), reducer.finish()))
    weights = [torch.ones(2**11, 2**11, device=device)]
    return {"segments": in_segments["peak"] / 2**18, "average": costs(lambda: average_(weights))["peak"] / 2**22}


HOWS = ("hook", "machines", "workers", "exact")  # DDP's hook; GradientMean on 2 x 2, on four machines, and in fp32
KINDS = {"fp32": (4, torch.float32, False), "bf16": (4, torch.bfloat16, False), "scaled": (4, torch.float32, True)}
CASES = {f"{how} {kind}": partial(train, how, *setting) for how in HOWS for kind, setting in KINDS.items()}
del CASES["machines scaled"], CASES["workers bf16"], CASES["exact scaled"]  # their code is covered by the others
COUNTED = {f"{how} many": partial(train, how, 16, torch.float32, False) for how in HOWS} | {"memory": temporaries}


@cache
def results(kind: str) -> Results:
    if why := why_unavailable(kind, workers=4):
        raise unittest.SkipTest(why)
    return Results(kind, CASES | (COUNTED if kind == "pretend" else {}), workers=4, each=2)


class SameAsOnTheCPU(unittest.TestCase):
    def check(self, kind: str, tolerance: float) -> None:
        found, expected = results(kind), results("cpu")
        for name in CASES:
            with self.subTest(name):
                steps = [0, 2] if "scaled" in name else [0, 1, 2]
                first, wanted = found[name][0]["gradients"][steps], expected[name][0]["gradients"][steps]
                self.assertLessEqual((first - wanted).norm() / wanted.norm(), tolerance)
                for worker in found[name]:
                    self.assertTrue(torch.equal(worker["gradients"][steps], first))
                    self.assertEqual(worker["scale"], 2**15 if "scaled" in name else 1)

    def test_pretend(self) -> None:
        self.check("pretend", 0)

    def test_cuda(self) -> None:
        self.check("cuda", 0.02)  # a division that rounds otherwise may change a code


class Costs(unittest.TestCase):
    def test_no_host_synchronization(self) -> None:
        for name in CASES:
            self.assertEqual([worker["waits"] for worker in results("pretend")[name]], [0] * 4, name)

    def test_kernels_do_not_grow_with_tensors(self) -> None:
        for how in HOWS:
            few, many = (results("pretend")[f"{how} {kind}"][0]["kernels"] for kind in ("fp32", "many"))
            self.assertTrue(0 < many <= few, (how, few, many))

    def test_one_thread_and_one_order(self) -> None:
        first, second = (worker["launches"] for worker in results("pretend")["hook fp32"][:2])
        self.assertEqual({thread for thread, *_ in first + second}, {"MainThread"})
        self.assertEqual([launch for launch in first if launch[2] not in ("send", "recv")], second)

    def test_temporaries_are_bounded(self) -> None:
        for worker in results("pretend")["memory"]:
            self.assertTrue(worker["segments"] < 3 and worker["average"] < 1.1, worker)
