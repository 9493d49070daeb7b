"""DiLoCo and local SGD with exchange="reduce-scatter", in a script."""

from copy import deepcopy
from functools import partial
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from device_fixture import Results, why_unavailable
from gloo_workers import on_workers
from torch import nn

from rscd_nb import parallelize
from rscd_nb.config import load_config
from rscd_nb.core import UserError
from rscd_nb.distributed.comm.devices import set_device
from rscd_nb.distributed.comm.process_group import World, gather
from rscd_nb.distributed.comm.transport import Exchange, Machine, MachineExchange
from rscd_nb.distributed.topology import make_topology

SCATTERED = dict(compression="int4", sync_every=2, exchange="reduce-scatter")


class Training:
    def __init__(self, method="diloco", **options):
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(64, 64, bias=False), nn.Tanh(), nn.Linear(64, 64, bias=False))
        outer = {"outer_momentum": 0.9} if method == "diloco" else {}
        self.model = parallelize(self.net, method, **SCATTERED | outer | options)
        self.optimizer = torch.optim.SGD(self.net.parameters(), 0.5)

    def run(self, steps, after_step=lambda: None):
        for step in steps:
            x = torch.randn(8, 64, generator=torch.Generator().manual_seed(10 * step + dist.get_rank()))
            self.optimizer.zero_grad()
            (self.model(x) - x).square().mean().backward()
            self.optimizer.step()
            after_step()
        return self

    def weights(self):
        self.model(torch.zeros(1, 64))  # completes the exchange
        return nn.utils.parameters_to_vector(self.net.parameters()).detach()


def distance(a, b):
    return ((a - b).norm() / b.norm()).item()


def is_same_on_all_ranks(weights):
    return all(torch.equal(weights, other) for other in gather(weights))


@pytest.mark.slow
@on_workers(4)
def test_bytes_and_error_feedback():
    start = Training().weights()
    exact = Training("local-sgd", compression="fp32", exchange="all-gather").run(range(60)).weights()
    gathered, scattered = (
        Training("local-sgd", compression="int2", exchange=name).run(range(60))
        for name in ("all-gather", "reduce-scatter")
    )
    assert is_same_on_all_ranks(weights := scattered.weights())
    assert scattered.model.bytes_sent == gathered.model.bytes_sent * 2 / 4
    assert distance(weights - start, exact - start) < 0.04  # a single two-bit message is off by a third


@pytest.mark.slow
@on_workers(6)
def test_machines_exchange_through_their_first_workers():
    gathered, scattered = (
        Training(between="machines", workers_per_node=2, compression="int8", exchange=name).run(range(8))
        for name in ("all-gather", "reduce-scatter")
    )
    assert scattered.model.engine.workers.models == 3 and is_same_on_all_ranks(weights := scattered.weights())
    assert 0 < distance(weights, gathered.weights()) < 0.01


def all_to_all(sizes, device):
    """This worker's replica, what it receives, and the peers of each NCCL group that it starts."""
    set_device(device)
    rank, n = dist.get_rank(), len(sizes)
    if n == sum(sizes):
        exchange = Exchange(make_topology("complete", n), World(rank, n, rank, n, device), 60)
    else:
        exchange = MachineExchange(make_topology("complete", n), Machine(sizes, rank, device, 60))
    shards = (10 * exchange.rank + torch.arange(n, dtype=torch.uint8)).view(n, 1).to(device)
    with patch.object(dist, "batch_isend_irecv", wraps=dist.batch_isend_irecv) as start:
        (pending := exchange.all_to_all(shards, tuple(range(n)))).wait()
    groups = [sorted({operation.peer for operation in call.args[0]}) for call in start.call_args_list]
    return exchange.rank, torch.cat(pending.messages).tolist(), groups


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pretend", "cuda"])
def test_shards_leave_in_one_nccl_group(kind):
    if reason := why_unavailable(kind, 4):
        pytest.skip(reason)
    cases = {"workers": partial(all_to_all, (1, 1, 1, 1)), "machines": partial(all_to_all, (2, 1, 1))}
    results = Results(kind, cases, 4)
    for name, senders in (("workers", {0, 1, 2, 3}), ("machines", {0, 2, 3})):
        for rank, (replica, received, groups) in enumerate(results[name]):
            assert received == [10 * sender + replica for sender in range(len(senders))]
            assert groups == ([sorted(senders - {rank})] if rank in senders else [])


@pytest.mark.slow
@on_workers(3)
def test_edits_rollbacks_and_states_of_the_other_exchange():
    training = Training().run(range(4))
    good = deepcopy(training.net.state_dict())
    training.net[0].weight.data.fill_(torch.nan)
    training.run(range(4, 8)).net.load_state_dict(good)
    assert training.run(range(8, 16)).weights().isfinite().all()

    training.net[2].weight.data.mul_(1e5)  # a finite divergence leaves a large quantization error behind
    training.run(range(16, 19)).net.load_state_dict(good)
    assert training.run(range(19, 25)).weights().abs().max() < 1

    def clamped(**options):
        training = Training(compression="int8", **options)
        return training.run(range(20), lambda: training.net[0].weight.data.clamp_(-0.1, 0.1)).weights()

    assert distance(clamped(), clamped(exchange="all-gather")) < 0.01

    for saved, loading in (("all-gather", "reduce-scatter"), ("reduce-scatter", "all-gather")):
        first, second = Training(exchange=saved).run(range(4)), Training(exchange=loading)
        second.net.load_state_dict(first.net.state_dict())
        second.model.load_gossip_state_dict(first.model.gossip_state_dict())
        assert torch.equal(first.weights(), second.weights())


@pytest.mark.slow
@on_workers(2)
def test_two_replicas_and_mistakes():
    assert torch.equal(Training().run(range(6)).weights(), Training(exchange="all-gather").run(range(6)).weights())
    for options, says in (
        (dict(exchange="ring"), "there is no exchange 'ring'"),
        (dict(compression="fp32"), "needs compression int8, int4 or int2"),
        (dict(sync_every="auto"), "chooses exchange itself"),
        (dict(method="gossip"), "exchange is not an option of gossip"),
    ):
        with pytest.raises(UserError, match=says):
            Training(**options)


@pytest.mark.parametrize(
    ("overrides", "says"),
    [
        (["train.strategy=gossip", "train.wire=int4"], "is for diloco, not for gossip"),
        (["train.strategy=diloco"], "needs wire int8, int4 or int2, not fp32"),
        (["train.strategy=diloco", "train.sync_every=auto"], "chooses exchange itself"),
    ],
)
def test_mistakes_in_a_configuration(overrides, says):
    with pytest.raises(UserError, match=says):
        load_config(
            "config/data/synthetic.toml", "config/train/cifar10.toml", ["train.exchange=reduce-scatter", *overrides]
        )
