"""Short trainings by every method, and the comparison of their results on a device with those on the CPU."""

import io
import unittest
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any

import pretend_gpu
import torch
import torch.distributed as dist
from device_fixture import Results, why_unavailable
from torch import Tensor, nn

from rscd_nb.distributed.data_parallel import GossipDataParallel
from rscd_nb.distributed.methods import parallelize

STEPS, SAVED_AFTER, OVERFLOW_IN = 6, 3, 3
ORDINARY = range(4, 6)  # the engine inspects the loop in its first four steps, and then ever more rarely
# For `difference`. Inputs that are off by one rounding error give up to 0.00002 and 0.045.
TOLERANCES = {torch.float32: 0.02, torch.bfloat16: 0.12}
SETTINGS: dict[str, tuple[str, dict[str, Any]]] = {  # a method and its options
    "all_reduce": ("ddp", {}),
    **{f"hierarchical_{name}": ("ddp-machines", {"compression": name}) for name in ("fp32", "bf16", "int8", "int4")},
    "powersgd": ("powersgd", {"compression_rank": 2}),
    "gossip": ("gossip", {}),
    "gossip_between_machines": ("gossip", {"between": "machines"}),
    "local_sgd": ("local-sgd", {"sync_every": 2}),
    "diloco": ("diloco", {"sync_every": 2, "outer_momentum": 0.9}),
    "decent_dp": ("decent-dp", {}),
    "unknown_optimizer": ("gossip", {}),
    "stream": ("gossip", {"sync_every": 3, "overlap": 2, "outer_lr": 0.7, "outer_momentum": 0.6}),
    "adaptive_stream": ("gossip", {"sync_every": 7, "overlap": 2}),
    "sparse_stream": ("gossip", {"sync_every": 3, "overlap": 2, "compression": "sparse"}),
    "reduce_scatter": ("diloco", {"sync_every": 1, "outer_momentum": 0.9, "exchange": "reduce-scatter"}),
}


@dataclass(frozen=True)
class Variant:
    dtype: torch.dtype  # of the weights
    is_scaled: bool  # by a GradScaler, with an overflow on the last rank
    is_fused: bool  # AdamW

    def __str__(self) -> str:
        return f"{self.dtype}{', GradScaler' * self.is_scaled}{', fused' * self.is_fused}"


VARIANTS = [
    Variant(torch.float32, is_scaled=True, is_fused=True),
    Variant(torch.bfloat16, is_scaled=False, is_fused=True),
    Variant(torch.float32, is_scaled=False, is_fused=False),
    Variant(torch.bfloat16, is_scaled=True, is_fused=False),
]


class Normalized(torch.optim.Optimizer):
    """An optimizer that the engine does not know."""

    def __init__(self, params: Iterable[Tensor], lr: float) -> None:
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        for p in self.param_groups[0]["params"]:
            p.sub_(p.grad / p.grad.square().mean().sqrt(), alpha=self.param_groups[0]["lr"])


def network(device: torch.device, dtype: torch.dtype = torch.float32) -> nn.Sequential:
    """The same on all ranks and devices. A bias before BatchNorm would have a gradient of rounding errors alone."""
    torch.manual_seed(0)
    layers = nn.Linear(16, 32, bias=False), nn.BatchNorm1d(32), nn.Tanh(), nn.Linear(32, 16)
    return nn.Sequential(*layers).to(device, dtype)


def batch(step: int, device: torch.device, dtype: torch.dtype = torch.float32) -> Tensor:
    generator = torch.Generator().manual_seed(100 * step + dist.get_rank())
    return torch.randn(16, 16, generator=generator).to(device, dtype)


def flat(tensors: Iterable[Tensor]) -> Tensor:
    return torch.cat([t.detach().flatten().float() for t in tensors]).cpu()


class Training:
    def __init__(self, setting: str, variant: Variant, device: torch.device) -> None:
        method, options = SETTINGS[setting]
        self.device, self.dtype, self.is_scaled = device, variant.dtype, variant.is_scaled
        self.model: Any = parallelize(network(device, variant.dtype), method, **options)
        kind = Normalized if setting == "unknown_optimizer" else partial(torch.optim.AdamW, fused=variant.is_fused)
        self.optimizer = kind(self.model.parameters(), lr=0.01)
        self.scaler = torch.amp.GradScaler(device.type, init_scale=256, enabled=variant.is_scaled)

    def run(self, steps: range) -> Tensor:
        for step in steps:
            x = batch(step, self.device, self.dtype)
            loss = (self.model(x) - x).float().square().mean()
            if self.is_scaled and step == OVERFLOW_IN and dist.get_rank() == dist.get_world_size() - 1:
                loss = loss * torch.inf
            self.optimizer.zero_grad()
            self.scaler.scale(loss).backward()
            self.scaler.step(self.optimizer)
            self.scaler.update()
        return flat(self.model.parameters())

    def save(self) -> bytes:
        gossip = self.model.gossip_state_dict()
        states = [part.state_dict() for part in (self.model, self.optimizer, self.scaler)]
        torch.save([*states, gossip], file := io.BytesIO())
        return file.getvalue()

    def load(self, saved: bytes, map_location: Any) -> None:
        *states, gossip = torch.load(io.BytesIO(saved), map_location, weights_only=True)
        for part, state in zip((self.model, self.optimizer, self.scaler), states):
            part.load_state_dict(state)
        self.model.load_gossip_state_dict(gossip)

    def averaged(self, batches: list[Tensor] | None = None) -> Tensor:
        with self.model.averaged(batches):
            return flat([*self.model.parameters(), self.model.module[1].running_var])


def train(setting: str, variant: Variant, device: torch.device) -> dict[str, Any]:
    """Weights at the start and at the end. With local replicas, also their average, and both after resuming."""
    training = Training(setting, variant, device)
    found: dict[str, Any] = {"start": flat(training.model.parameters())}
    training.run(range(SAVED_AFTER))
    saved = training.save() if isinstance(training.model, GossipDataParallel) else None
    training.run(range(SAVED_AFTER, ORDINARY.start))
    pretend_gpu.waits.clear()
    found |= {"end": training.run(ORDINARY), "scale": training.scaler.get_scale()}
    found["waits"] = {line: count for line, count in pretend_gpu.waits.items() if line != "script"}
    if saved:
        batches = [batch(STEPS, device, variant.dtype)]  # a checkpoint has no inputs to recalibrate BatchNorm on
        found |= {"averaged": training.averaged(), "recalibrated": training.averaged(batches)}
        resumed = Training(setting, variant, device)
        resumed.load(saved, "cpu" if variant.is_scaled else device)  # scripts do either
        found["resumed"] = [resumed.run(range(SAVED_AFTER, STEPS)), resumed.averaged(batches)]
    return found


def difference(on_device: dict[str, Any], on_cpu: dict[str, Any]) -> float:
    """Between the results of one rank, relative to the distance that training has moved its weights."""
    moved = (on_cpu["end"] - on_cpu["start"]).norm()
    distances = [(on_device[key] - on_cpu[key]).norm() for key in ("end", "averaged") if key in on_cpu]
    return float(torch.stack(distances).max() / moved)


class Methods(unittest.TestCase):
    """One test for each setting. Subclasses choose the device, the workers and the variants."""

    kind, workers, each = "pretend", 2, 1  # `each`: workers of a machine
    variants: dict[str, list[Variant]] = dict.fromkeys(SETTINGS, VARIANTS)  # by setting
    on_cpu: Results
    on_device: Results

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        for setting in cls.variants:
            setattr(cls, f"test_{setting}", lambda self, setting=setting: self.check(setting))

    @classmethod
    def setUpClass(cls) -> None:
        if why := why_unavailable(cls.kind, cls.workers):
            raise unittest.SkipTest(why)
        cases = {f"{name}: {v}": partial(train, name, v) for name, variants in cls.variants.items() for v in variants}
        cls.on_cpu, cls.on_device = (Results(kind, cases, cls.workers, cls.each) for kind in ("cpu", cls.kind))

    def check(self, setting: str) -> None:
        for variant in self.variants[setting]:
            name = f"{setting}: {variant}"
            ranks = self.on_device[name]
            for found, expected in zip(ranks, self.on_cpu[name]):
                self.assertLess(difference(found, expected), TOLERANCES[variant.dtype], name)
                self.assertEqual(found["scale"], expected["scale"], name)
                if "resumed" in found:
                    torch.testing.assert_close(found["resumed"], [found["end"], found["recalibrated"]])
                if not variant.is_scaled or variant.is_fused and setting != "unknown_optimizer":  # else torch waits
                    self.assertEqual(found["waits"], {}, f"host synchronizations in {name}")
            self.assertEqual(ranks[-1]["scale"], 128 if variant.is_scaled else 1, name)
            for rank, found in enumerate(ranks):
                if setting.startswith(("all_reduce", "hierarchical", "powersgd", "unknown")):
                    torch.testing.assert_close(found["end"], ranks[0]["end"], msg=f"ranks differ in {name}")
                elif setting.endswith("between_machines"):
                    self.assertTrue(torch.equal(found["end"], ranks[rank - rank % self.each]["end"]), name)
