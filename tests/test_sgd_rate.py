"""A default outer step does not raise SGD's learning rate, and the script sees only its own."""

import os
from copy import deepcopy

import pytest
import torch
import torch.distributed as dist
from gloo_workers import on_workers
from torch import nn, optim
from torch.nn.functional import mse_loss

from rscd_nb import parallelize

os.environ["CUDA_VISIBLE_DEVICES"] = ""  # there may be more workers than GPUs
pytestmark = pytest.mark.slow
TRUTH = torch.randn(128, 1, generator=torch.Generator().manual_seed(0)) / 128**0.5
STREAM = dict(method="gossip", sync_every=16, overlap=2)
DEFAULTS = [STREAM, dict(STREAM, compression="sparse"), dict(method="diloco")]


def start(kind, lr, **options):
    """The model, its optimizer, and the list of the rates that its steps use."""
    torch.manual_seed(0)
    model, used = parallelize(nn.Linear(128, 1), **options), []
    optimizer = optim.SGD(model.parameters(), lr, momentum=0.9) if kind is optim.SGD else kind(model.parameters(), lr)
    optimizer.register_step_pre_hook(lambda *_: used.append(optimizer.param_groups[0]["lr"]))
    return model, optimizer, used


def train(model, optimizer, steps):
    for step in steps:
        draw = torch.Generator().manual_seed(8 * step + dist.get_rank())
        x = torch.randn(16, 128, generator=draw)
        optimizer.zero_grad()
        mse_loss(model(x), x @ TRUTH + 0.5 * torch.randn(16, 1, generator=draw)).backward()
        optimizer.step()
    return model.module.weight.detach().clone()


def excess_loss(lr, steps, **options):
    model, optimizer, _ = start(optim.SGD, lr, **options)
    train(model, optimizer, range(steps))
    assert optimizer.state_dict()["param_groups"][0]["lr"] == lr
    with model.averaged():
        return (model.module.weight.T - TRUTH).square().sum().item()


@on_workers(4)
def test_rate_at_which_ddp_is_just_stable():
    ddp = excess_loss(0.02, 520, method="ddp")
    for options in DEFAULTS:
        assert excess_loss(0.02, 520, **options) < 1.5 * ddp, options


@on_workers(2)
def test_two_replicas():
    assert excess_loss(0.01, 800, **STREAM) < 1.5 * excess_loss(0.01, 800, method="ddp")


@on_workers(3)
def test_rates_that_are_left_alone():
    explicit = dict(outer_lr=0.7, outer_momentum=0.6)
    cases = [(optim.AdamW, STREAM), (optim.SGD, dict(method="local-sgd")), (optim.SGD, dict(method="gossip"))]
    for kind, options in [*cases, (optim.SGD, STREAM | explicit), (optim.SGD, dict(method="diloco", **explicit))]:
        model, optimizer, used = start(kind, 1e-3, **options)
        train(model, optimizer, range(50))
        assert set(used) == {1e-3}, options


@on_workers(3)
def test_limit_follows_the_peak_also_after_resuming():
    for options in DEFAULTS:
        model, optimizer, used = start(optim.SGD, 1e-3, **options)
        train(model, optimizer, range(60))
        assert used[-1] < 1e-3
        optimizer.param_groups[0]["lr"] = 5e-4
        saved = deepcopy([model.state_dict(), optimizer.state_dict(), model.gossip_state_dict()])
        expected = train(model, optimizer, range(60, 70))
        model, optimizer, used = start(optim.SGD, 1e-3, **options)
        for load, state in zip((model.load_state_dict, optimizer.load_state_dict, model.load_gossip_state_dict), saved):
            load(state)
        assert torch.equal(train(model, optimizer, range(60, 70)), expected) and set(used) == {5e-4}


@on_workers(3)
def test_muon_is_streamed_beside_adamw():
    for options, is_streamed in (STREAM, True), (dict(STREAM, sync_every=2), True), (dict(method="gossip"), False):
        model = parallelize(nn.Linear(128, 1), **options)
        muon, adamw = optim.Muon([model.module.weight]), optim.AdamW([model.module.bias])
        for _ in range(10):
            model.zero_grad()
            model(torch.randn(16, 128) + dist.get_rank() * 1e-3).square().mean().backward()
            muon.step(), adamw.step()
        assert model.monitor.gradients.are_averaged != is_streamed, options
