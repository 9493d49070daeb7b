"""Every evaluation on all ranks scores one model, a teacher's passes cost nothing, and no checkpoint has inputs."""

import io
import time
from itertools import product

import pytest
import torch
import torch.distributed as dist
from gloo_workers import on_workers
from test_ddp_parity import WRAPPERS, are_equal, loss_of, net, state_of, train, wrap
from torch import nn
from torch.optim import SGD, AdamW


@torch.no_grad()
def score(model):
    return loss_of(model, 0, rank=0)


@on_workers(2)
def test_frequent_evaluations():
    """However large the model is, and however soon they follow each other."""
    for method, every in [("gossip", 1), *product(WRAPPERS, [2])]:
        model = wrap(net(nn.Linear(40, 4000), nn.Linear(4000, 40)), method)
        optimizer = SGD(model.parameters(), 0.01)
        for first in range(0, 3 * every, every):
            train(model.train(), optimizer, range(first, first + every))
            assert are_equal(score(model.eval())), (method, every, first)


@pytest.mark.slow
@on_workers(2)
def test_evaluation_after_one_rank_has_edited_its_weights():
    """A clamp may change only one replica, which then sends later than its peer."""
    for options in ({"order": "atc"}, {"sync_every": 2, "overlap": 0}, {"sync_every": 2, "overlap": 2}):
        model = wrap(net(), **options)
        optimizer = SGD(model.parameters(), 0.01)
        for step in range(6):
            train(model, optimizer, [step])
            if dist.get_rank() == 0:
                next(model.parameters()).data.mul_(0.99)
        assert are_equal(score(model.eval())), options


def with_teacher(model, steps, teacher, is_training, is_after_step, evaluated=None):
    optimizer = SGD(model.parameters(), 0.1)
    for step in range(steps):
        if is_after_step:
            train(model.train(), optimizer, [step])
        with torch.no_grad():
            loss_of(teacher.train(is_training), step)
        if not is_after_step:
            train(model.train(), optimizer, [step])
        if evaluated and step % 3 == 2:
            assert are_equal(score(evaluated.train(is_training))), step
    model.finish_pending()
    return state_of(model)


@pytest.mark.slow
@on_workers(2)
def test_teachers_change_no_bit():
    expected = with_teacher(wrap(net()), 6, net(), True, False)
    for is_direct, is_training in product((False, True), repeat=2):
        model = wrap(net())
        assert torch.equal(with_teacher(model, 6, model.module if is_direct else model, is_training, False), expected)


@pytest.mark.slow
@on_workers(2)
def test_evaluation_beside_a_teacher():
    """In the teacher's mode and through the same helper, with either of them calling the module directly."""
    for *are_direct, is_training, is_after_step in product((False, True), repeat=4):
        model = wrap(net())
        teacher, evaluated = (model.module if is_direct else model for is_direct in are_direct)
        assert not are_equal(with_teacher(model, 7, teacher, is_training, is_after_step, evaluated))


@on_workers(2)
def test_evaluation_while_accumulating():
    """An epoch may end between two micro-batches."""
    for is_direct in (False, True):
        model = wrap(net())
        train(model, SGD(model.parameters(), 0.1), range(3))
        with model.no_sync():
            loss_of(model, 3).backward()
        assert are_equal(score((model.module if is_direct else model).eval()))


@pytest.mark.slow
@on_workers(2)
def test_ranks_arrive_apart():
    """Rank 0 first evaluates alone, or saves for long, or the ranks call the model from different lines."""
    model, rank = wrap(net(), timeout=24), dist.get_rank()
    optimizer = SGD(model.parameters(), 0.1)
    for _ in range(2):
        train(model, optimizer, range(2))
        if rank == 0:
            score(model)
        dist.barrier()
        assert are_equal(score(model))
    for late in range(2):
        train(model, optimizer, range(2))
        time.sleep(1.5 * (rank == late))
        assert are_equal(score(model))
    train(model, optimizer, range(2))
    if rank == 0:
        assert are_equal(score(model.module))
    else:
        assert are_equal(score(model))


@pytest.mark.slow
@on_workers(3)
def test_outer_step_of_a_reduce_scatter():
    found = []
    for exchange in ("all-gather", "reduce-scatter"):
        model = wrap(net(), "diloco", compression="int8", exchange=exchange, outer_lr=0.7, outer_momentum=0.9)
        train(model, AdamW(model.parameters(), 0.01), range(4))
        score(model.eval())
        found.append(state_of(model))
    torch.testing.assert_close(*found, rtol=0, atol=2e-3)


@on_workers(2)
def test_no_inputs_in_a_checkpoint():
    """A state that has some, as older ones do, still loads. BatchNorm is recalibrated on the inputs that follow."""
    model, x = wrap(net(norm := nn.BatchNorm1d(40))), torch.randn(8, 40) + dist.get_rank()
    optimizer = SGD(model.parameters(), 0.1)
    for _ in range(3):
        model(x).mean().backward()
        optimizer.step()
    torch.save(state := model.gossip_state_dict(), file := io.BytesIO())
    assert not any(row.numpy().tobytes() in file.getvalue() for row in x)
    del state["format_version"]
    state["loop"]["norms"] |= {"inputs": [(8, (x,), {})], "on_cpu": [True], "autocast": [None]}
    resumed = wrap(net(nn.BatchNorm1d(40)))
    resumed.load_state_dict(model.state_dict())
    resumed.load_gossip_state_dict(state)
    mean = norm.running_mean / 2
    dist.all_reduce(mean)
    with resumed.averaged():
        torch.testing.assert_close(resumed.module[1].running_mean, mean)
    resumed(x).mean().backward()
    with resumed.averaged(), torch.no_grad():
        dist.all_reduce(mean := resumed.module[0](x).mean(0) / 2)
        torch.testing.assert_close(resumed.module[1].running_mean, mean)
