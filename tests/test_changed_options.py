"""Options that change after a state was saved, or after the model was wrapped."""

from copy import deepcopy
from functools import partial
from inspect import signature
from itertools import chain, permutations
from typing import Any

import pytest
import torch
import torch.distributed as dist
from fastcore.test import test_fail as fails
from gloo_workers import on_workers
from torch import nn

from rscd_nb import GossipDataParallel, parallelize
from rscd_nb.algorithms.registry import make_parallel
from rscd_nb.config import TrainConfig
from rscd_nb.core import UserError
from rscd_nb.distributed.comm.process_group import World
from rscd_nb.distributed.local_sgd import DiLoCoDataParallel

STREAM, DILOCO = dict(sync_every=3, overlap=2), dict(method="diloco", sync_every=2)


class Training:
    def __init__(self, width: int = 32, **options: Any) -> None:
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(16, width), nn.Tanh(), nn.Linear(width, 16))
        self.model = parallelize(self.net, **options)
        self.optimizer = torch.optim.SGD(self.net.parameters(), 0.5)

    def run(self, steps: int) -> float:
        for step in range(steps):
            x = torch.randn(64, 16, generator=torch.Generator().manual_seed(10 * step + dist.get_rank()))
            self.optimizer.zero_grad()
            (loss := (self.model(x) - x).square().mean()).backward()
            self.optimizer.step()
        return loss.item()


def saved(steps: int = 4, **options: Any) -> tuple[dict, dict]:
    (training := Training(**options)).run(steps)
    return deepcopy((training.net.state_dict(), training.model.gossip_state_dict()))


def without_options(gossip: dict) -> dict:
    """The state as 0.9.0 saved it."""
    for bucket in chain(*(gossip := deepcopy(gossip))["buckets"]):
        del bucket["options"], bucket["rates"]
    del gossip["format_version"]
    return gossip


def assert_refused(gossip: dict, why: str, **options: Any) -> None:
    model = Training(**options).model
    with pytest.raises(UserError, match=why):
        model.load_gossip_state_dict(gossip)
    assert not model.engine.buckets and model.monitor.gradients.passes == 0


def resumed_loss(weights: dict, gossip: dict, **options: Any) -> float:
    (training := Training(**options)).net.load_state_dict(weights)
    training.model.load_gossip_state_dict(gossip)
    return training.run(8)


@pytest.mark.slow
@on_workers(2)
def test_messages_of_another_compression_are_refused():
    for options, last in ({}, "lowrank"), (DILOCO, "topk"):
        states = {name: saved(**options, compression=name) for name in ("fp32", "bf16", "int8", "int4", "int2", last)}
        for before, now in permutations(states, 2):
            assert_refused(states[before][1], f"compression {before}, not {now}", **options, compression=now)
            assert_refused(without_options(states[before][1]), "compression", **options, compression=now)
        for name, (weights, gossip) in states.items():
            assert resumed_loss(weights, without_options(gossip), **options, compression=name) < 1


@on_workers(2)
def test_other_compression_is_converted():
    for options, steps in (STREAM, 4), (DILOCO, 5):  # DiLoCo has no pending message
        state = saved(steps, **options, compression="int4")
        same = resumed_loss(*state, **options, compression="int4")
        for name in ("fp32", "int8", "int2"):
            assert resumed_loss(*state, **options, compression=name) == pytest.approx(same, rel=0.1)


@pytest.mark.slow
@on_workers(3)
def test_other_options_are_refused():
    lowrank, auto = dict(compression="lowrank", topology="ring"), dict(sync_every="auto")
    scattered, complete = DILOCO | dict(exchange="reduce-scatter"), dict(topology="complete")
    for before, now, why in (
        (lowrank, lowrank | dict(compression_rank=3), "compression_rank"),
        (complete, dict(topology="ring"), "topology"),
        (STREAM | complete, STREAM | dict(topology="ring"), "topology"),
        (dict(compression="int4"), DILOCO, "method"),
        (DILOCO, dict(compression="int4"), "method"),
        (DILOCO, STREAM, "no streaming"),
        (scattered, scattered | dict(compression="int8"), "compression"),
        (auto, auto | dict(compression="int8"), "compression int2, not int8"),
        ({}, dict(sync_every=4), "different buckets"),
        *((options, options | dict(width=256), "other shapes") for options in ({}, DILOCO, STREAM)),
    ):
        _, gossip = saved(**before)
        assert_refused(gossip, why, **now)
        assert_refused(without_options(gossip), why, **now)
    _, gossip = saved()
    if dist.get_rank() == 1:
        gossip["buckets"][0][0]["pending"][1][0] = torch.zeros(34, dtype=torch.uint8)
    assert_refused(gossip, "compression other than int2")


@on_workers(2)
def test_configured_run_refuses_another_compression():
    def build(strategy: str, wire: str) -> Any:
        cfg = TrainConfig(strategy=strategy, wire=wire, batch_size=4, crop=8, sync_every=1)
        world = World(dist.get_rank(), 2, dist.get_rank(), 2, torch.device("cpu"))
        return make_parallel(nn.Sequential(nn.Flatten(), nn.Linear(192, 8)), cfg, 4, world)

    for strategy in ("gossip", "diloco"):
        (first := build(strategy, "int4")).train_batch(torch.randn(2, 3, 8, 8), torch.arange(2))
        state, second = first.state_dict(), build(strategy, "int8")
        fails(partial(second.load_state_dict, state), contains="compression int4, not int8")
        assert second.steps == 0


@on_workers(2)
def test_assignment_takes_effect_or_raises():
    may_change = {"self", "module", "device_ids", "broadcast_buffers"}
    ignored = {"output_device", "dim", "ddp_arguments", "arguments", "options"}
    given = dict(sync_every=16, compression="int8", outer_lr=0.5, outer_momentum=0.3, overlap=2, timeout=50)
    for method, kind in ("gossip", GossipDataParallel), ("diloco", DiLoCoDataParallel):
        model = Training(method=method, init_sync=False, **given).model
        assert {name: getattr(model, name) for name in given} == given and not model.init_sync
        names = signature(GossipDataParallel.__init__).parameters.keys() | signature(kind.__init__).parameters.keys()
        for name in names - may_change - ignored | {"wire", "wire_rank", "bucket_mb"}:
            setattr(model, name, getattr(model, name))
            fails(partial(setattr, model, name, 7), contains="cannot be changed")
    fails(partial(setattr, model, "module", nn.Linear(1, 1)), contains="other parameters")
    fails(partial(setattr, model, "mixed_precision", True), contains="torch.autocast")
    model.module = nn.Sequential(model.module)
    assert Training().model.outer_lr is None and Training(sync_every="auto").model.sync_every == "auto"
    model = Training(method="powersgd").model
    assert model.compression_rank == 8
    fails(partial(setattr, model, "compression_rank", 7), contains="cannot be changed")


@on_workers(2)
def test_broadcast_buffers_can_be_switched():
    (net := nn.Linear(2, 2)).register_buffer("owner", torch.zeros(()))
    model = GossipDataParallel(net)
    for is_on in (False, True):
        model.broadcast_buffers = is_on
        net.owner.fill_(dist.get_rank())
        with model.averaged():
            assert net.owner == (0 if is_on else dist.get_rank()) and model.broadcast_buffers == is_on
    fails(partial(setattr, Training(broadcast_buffers=False).model, "broadcast_buffers", True), contains="was off")
