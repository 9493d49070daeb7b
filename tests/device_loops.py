"""Training loops that have worked on the CPU and failed on a GPU."""

import unittest
from functools import partial
from itertools import combinations
from typing import Any

import pretend_gpu
import pretend_nccl
import torch
from device_fixture import Results, why_unavailable
from device_training import TOLERANCES, Normalized, batch, difference, flat, network
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence, pack_sequence

from rscd_nb.distributed.comm.devices import is_gpu
from rscd_nb.distributed.methods import parallelize


def step(optimizer: torch.optim.Optimizer, loss: Tensor) -> None:
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def penalty_before_forward(device: torch.device, dtype: torch.dtype = torch.float32) -> dict[str, Tensor]:
    model = parallelize(network(device, dtype))
    optimizer, start = torch.optim.SGD(model.parameters(), 0.1), flat(model.parameters())
    for k in range(5):
        penalty, x = sum(p.square().sum() for p in model.parameters()), batch(k, device, dtype)
        step(optimizer, 1e-3 * penalty + (model(x) - x).square().mean())
    return {"start": start, "end": flat(model.parameters())}


def fused_adamw_falls_back(device: torch.device) -> dict[str, Any]:
    """Clipping by value does not fit gossip, so the workers take rank 0's optimizer state and average gradients."""
    model = parallelize(network(device))
    optimizer, start = torch.optim.AdamW(model.parameters(), 0.01, fused=True), flat(model.parameters())
    for k in range(10):
        x = batch(k, device)
        optimizer.zero_grad()
        (model(x) - x).square().mean().backward()
        nn.utils.clip_grad_value_(model.parameters(), 0.01)
        optimizer.step()
    return {"start": start, "end": flat(model.parameters())}


def pruning_by_data(device: torch.device) -> list[float]:
    """The largest pruned weight in each forward pass."""
    module, seen = network(device), []
    model, layer = parallelize(module), module.get_submodule("0")
    optimizer, mask = torch.optim.SGD(model.parameters(), 0.5), (torch.arange(16) % 2).float().to(device)
    weight = layer.get_parameter("weight")
    layer.register_forward_pre_hook(lambda *_: seen.append((weight.detach() * (1 - mask)).abs().max().item()))
    for k in range(12):
        x = batch(k, device)
        step(optimizer, (model(x) - x).square().mean())
        weight.data.mul_(mask)
    return seen


def batchnorm_under_autocast(device: torch.device) -> dict[str, Tensor]:
    """Inputs of 16 bits; the evaluation averages the replicas and recalibrates BatchNorm."""
    module = network(device)
    model = parallelize(module)
    optimizer, start = torch.optim.SGD(model.parameters(), 0.1), flat(module.buffers())
    for k in range(5):
        with torch.autocast(device.type, torch.float16):
            loss = model(batch(k, device, torch.float16)).float().square().mean()
        step(optimizer, loss)
    with torch.no_grad(), torch.autocast(device.type, torch.float16):
        model.eval()(batch(0, device, torch.float16))
    return {"start": start[:-1], "end": flat(module.buffers())[:-1]}  # without the count of batches


class OnTokens(nn.Sequential):
    def forward(self, input: PackedSequence) -> Tensor:
        assert input.batch_sizes.is_cpu
        return super().forward(input.data)


def packed_sequence(device: torch.device) -> dict[str, Tensor]:
    """It comes from the CPU, and `device_ids` moves it."""
    module = OnTokens(*network(device))
    model: Any = parallelize(module, device_ids=[device] if is_gpu(device) else None)
    optimizer, start = torch.optim.SGD(model.parameters(), 0.1), flat(module.state_dict().values())
    batches = [pack_sequence([*batch(k, torch.device("cpu")).split([6, 10])], enforce_sorted=False) for k in range(3)]
    for packed in batches:
        step(optimizer, model(packed).square().mean())
    with model.averaged():
        end = flat(module.state_dict().values())
    with model.averaged(batches=batches):
        return {"start": start, "end": end, "averaged": flat(module.state_dict().values())}


class Loops(unittest.TestCase):
    """Subclasses choose the device."""

    kind = "pretend"
    on_cpu: Results
    on_device: Results

    @classmethod
    def setUpClass(cls) -> None:
        if why := why_unavailable(cls.kind):
            raise unittest.SkipTest(why)
        loops = (penalty_before_forward, fused_adamw_falls_back, pruning_by_data, batchnorm_under_autocast)
        cases = {loop.__name__: loop for loop in (*loops, packed_sequence)}
        cases["penalty in bf16"] = partial(penalty_before_forward, dtype=torch.bfloat16)
        cls.on_cpu, cls.on_device = Results("cpu", cases), Results(cls.kind, cases)

    def as_on_cpu(self, name: str, dtype: torch.dtype = torch.float32) -> list[Tensor]:
        for found, expected in zip(self.on_device[name], self.on_cpu[name]):
            self.assertLess(difference(found, expected), TOLERANCES[dtype])
        return [found["end"] for found in self.on_device[name]]

    def test_penalty_before_forward(self) -> None:
        self.as_on_cpu("penalty_before_forward")
        self.as_on_cpu("penalty in bf16", torch.bfloat16)

    def test_fused_adamw_falls_back(self) -> None:
        self.assertTrue(torch.equal(*self.as_on_cpu("fused_adamw_falls_back")))

    def test_pruning_by_data(self) -> None:
        for seen in (*self.on_device["pruning_by_data"], *self.on_cpu["pruning_by_data"]):
            self.assertGreater(seen[0], 0.1)
            self.assertEqual(seen[1:], [0] * 11)

    def test_batchnorm_under_autocast(self) -> None:
        self.assertTrue(torch.equal(*self.as_on_cpu("batchnorm_under_autocast")))

    def test_packed_sequence(self) -> None:
        self.assertTrue(torch.equal(*self.as_on_cpu("packed_sequence")))


def launches(compression: str, device: torch.device) -> list[tuple[str, str, str]]:
    """Of hierarchical All-Reduce with several buckets, beside DDP's own collective for unused parameters."""
    module = nn.Sequential(*(nn.Linear(64, 64) for _ in range(3))).to(device)
    options = {"find_unused_parameters": True, "bucket_cap_mb": 0.01}
    model = parallelize(module, "ddp-machines", compression=compression, **options)
    pretend_nccl.launches.clear()
    with pretend_gpu.PinnedInCpp():
        for _ in range(3):
            model(torch.randn(4, 64, device=device)).sum().backward()
    return list(pretend_nccl.launches)


def launches_with_clamp(device: torch.device) -> list[tuple[str, str, str]]:
    """Of gossip, beside the script's own collective, in a loop whose clamp changes weights on rank 0 only."""
    model = parallelize(network(device))
    optimizer, bound = torch.optim.SGD(model.parameters(), 0.1), 1e3 if torch.distributed.get_rank() else 0.01
    pretend_nccl.launches.clear()
    for k in range(4):
        step(optimizer, model(batch(k, device)).square().mean())
        for p in model.parameters():
            p.data.clamp_(-bound, bound)
        torch.distributed.all_reduce(torch.zeros(1, device=device))
    model.finish_pending()
    return list(pretend_nccl.launches)


def launches_with_sync_batchnorm(device: torch.device) -> list[int]:
    """Operations launched between a large weight's gradient and the first layer's, without and with SyncBatchNorm."""
    counts = []
    for norm in (nn.Identity(), nn.SyncBatchNorm(16).eval()):
        module = nn.Sequential(nn.Linear(16, 16), norm, nn.Linear(16, 16), nn.Linear(16, 2**17, bias=False)).to(device)
        model, seen = parallelize(module), []
        optimizer = Normalized(model.parameters(), lr=1e-3)
        module[0].get_parameter("weight").register_hook(lambda _, seen=seen: seen.append(len(pretend_nccl.launches)))
        for k in range(3):
            loss = model(batch(k, device)).square().mean()
            pretend_nccl.launches.clear()
            step(optimizer, loss)
        counts.append(seen[-1])
    return counts


def disagreements(ranks: list[list[tuple[str, str, str]]]) -> list[tuple[int, int]]:
    """Pairs of ranks that launch on the groups that they share in different orders, on which NCCL may deadlock."""
    groups = [[group for _, group, _ in launched] for launched in ranks]
    pairs = combinations(enumerate(groups), 2)
    return [(i, j) for (i, a), (j, b) in pairs if [g for g in a if g in b] != [g for g in b if g in a]]
