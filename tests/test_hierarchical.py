"""Hierarchical All-Reduce and `GradientMean` on a GPU: the CPU's results, and what a step costs there."""

import math
import unittest
from collections.abc import Callable
from contextlib import nullcontext
from functools import cache, partial
from typing import Any

import pretend_gpu
import pretend_nccl
import pytest
import torch
import torch.distributed as dist
from device_fixture import Results, why_unavailable
from torch import Tensor, nn

from rscd_nb import parallelize
from rscd_nb.distributed.comm.collectives import GradientMean, average_
from rscd_nb.distributed.comm.devices import on_device
from rscd_nb.distributed.comm.hierarchical import HierarchicalAllReduce
from rscd_nb.distributed.comm.transport import Machine, MachineExchange
from rscd_nb.distributed.topology import make_topology

pytestmark = pytest.mark.slow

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
    """What the package does on the mock GPU during an action."""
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


def mixed_dtypes(how: str, device: torch.device) -> list[list[float]]:
    """The values in each gradient after three passes with a mean of 1.5. DDP has a bucket for each dtype."""
    model = module = Linear(4, torch.float32).to(device)
    for k, dtype in ((1, torch.bfloat16), (3, torch.float64)):
        module.weights[k] = nn.Parameter(module.weights[k].detach().to(dtype))
    if how == "static_graph":
        model = parallelize(module, "ddp-machines", compression="fp32", static_graph=True)
    elif how != "average_":
        mean = GradientMean(module.parameters(), dist.group.WORLD, how)
    with pretend_gpu.PinnedInCpp() if (how, device.type) == ("static_graph", pretend_gpu.NAME) else nullcontext():
        for _ in range(3):
            model(torch.full((WEIGHTS,), float(dist.get_rank()), device=device)).backward()
    gradients = [p.grad for p in module.parameters() if p.grad is not None]
    if how == "average_":
        average_(gradients)
    elif how != "static_graph":
        mean.close()
    return [gradient.cpu().unique().tolist() for gradient in gradients]


def shared_gradient(device: torch.device) -> list[list[float]]:
    """The gradients of three weights, two of which autograd leaves in memory that the backward pass still reads."""
    first, second, third = weights = [nn.Parameter(torch.zeros(2**21, device=device)) for _ in range(3)]
    mean, x = GradientMean(weights, dist.group.WORLD, "bf16"), torch.full((1, 2**21), dist.get_rank() * 1.0).to(device)
    for _ in range(2):  # the first pass sends nothing before its end
        first.grad = second.grad = third.grad = None
        ((first * x + second[None] + third[None]) * x).sum().backward()
    mean.close()
    return [[bound.item() for bound in p.grad.cpu().aminmax()] for p in weights if p.grad is not None]


def first_launch(device: torch.device) -> str:
    """The first operation on a group that only hierarchical All-Reduce uses."""
    group: Any = dist.new_group()
    model = parallelize(Linear(1, torch.float32).to(device), "ddp-machines", process_group=group, init_sync=False)
    model(torch.ones(WEIGHTS, device=device)).backward()
    return next(operation for _, name, operation in pretend_nccl.launches if name.split()[0] == group.group_name)


def gossip_between_machines(device: torch.device) -> dict[str, Any]:
    """The messages of an exchange, and the operations on each group except the machine's."""
    machine, world = Machine((2, 2), dist.get_rank(), device, 60), dist.group.WORLD
    assert machine.group and world
    with on_device(device):
        pretend_nccl.launches.clear()
        exchange, set_up = MachineExchange(make_topology("ring", 2), machine), len(pretend_nccl.launches)
    pending = exchange.start(torch.full((1,), float(machine.model_rank), device=device), (0, 1))
    pending.wait()
    launches = [(name.split()[0], operation) for _, name, operation in pretend_nccl.launches]
    on_world = [operation for name, operation in launches[set_up:] if name == world.group_name]
    own = [operation for name, operation in launches if name not in (world.group_name, machine.group.group_name)]
    with on_device(device):
        exchange.close()
    return {"messages": [message.item() for message in pending.messages], "on_world": on_world, "own": own}


HOWS = ("hook", "machines", "workers", "exact")  # DDP's hook; GradientMean on 2 x 2, on four machines, and in fp32
KINDS = {"fp32": (4, torch.float32, False), "bf16": (4, torch.bfloat16, False), "scaled": (4, torch.float32, True)}
CASES = {f"{how} {kind}": partial(train, how, *setting) for how in HOWS for kind, setting in KINDS.items()}
del CASES["machines scaled"], CASES["workers bf16"], CASES["exact scaled"]  # their code is covered by the others
COUNTED = {f"{how} many": partial(train, how, 16, torch.float32, False) for how in HOWS} | {"memory": temporaries}
COUNTED |= {"first launch": first_launch, "gossip": gossip_between_machines, "shared": shared_gradient}
MIXED = {f"mixed {how}": partial(mixed_dtypes, how) for how in ("static_graph", "fp32", "bf16", "average_")}


@cache
def results(kind: str) -> Results:
    if why := why_unavailable(kind, workers=4):
        raise unittest.SkipTest(why)
    return Results(kind, CASES | MIXED | (COUNTED if kind == "pretend" else {}), workers=4, each=2)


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
        for name in MIXED:
            with self.subTest(name):
                self.assertEqual(found[name] + expected[name], [[[4.5]] * 4] * 8)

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

    def test_all_workers_take_part_in_the_first_operation(self) -> None:
        self.assertEqual(results("pretend")["first launch"], ["allreduce"] * 4)

    def test_machines_gossip_in_a_group_of_their_own(self) -> None:
        for rank, worker in enumerate(results("pretend")["gossip"]):
            self.assertEqual((worker["messages"], worker["on_world"]), ([0, 1], []))
            self.assertEqual(worker["own"][:1], [] if rank % 2 else ["allreduce"])
            self.assertEqual(sorted(worker["own"][1:]), [] if rank % 2 else ["recv", "send"])

    def test_gradients_in_use_are_not_overwritten(self) -> None:
        self.assertEqual(results("pretend")["shared"], [[[3.5, 3.5], [1.5, 1.5], [1.5, 1.5]]] * 4)

    def test_temporaries_are_bounded(self) -> None:
        for worker in results("pretend")["memory"]:
            self.assertTrue(worker["segments"] < 3 and worker["average"] < 1.1, worker)
