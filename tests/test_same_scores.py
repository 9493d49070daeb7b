"""What all ranks evaluate or save together is one model, however the script gets there."""

import gc
import os
import weakref
from copy import deepcopy
from itertools import count

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from gloo_workers import on_workers
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.nn.utils import parameters_to_vector
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from rscd_nb import GossipDataParallel
from rscd_nb.distributed.comm.process_group import gather

os.environ["CUDA_VISIBLE_DEVICES"] = ""  # there may be more workers than GPUs
pytestmark = pytest.mark.slow
HELD_OUT = torch.randn(32, 8, generator=torch.Generator().manual_seed(0))


def network(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 8))


def start():
    model = GossipDataParallel(network(), sync_every=8, overlap=2, compression="fp32")
    torch.manual_seed(1 + dist.get_rank())
    return model, torch.optim.AdamW(model.parameters(), 1e-2)


def train(model, optimizer, steps, after_step=lambda: None):
    for _ in range(steps):
        x = torch.randn(4, 8)
        optimizer.zero_grad()
        (model(x) - x).square().mean().backward()
        optimizer.step()
        after_step()


def weights(model):
    return parameters_to_vector(model.parameters()).detach().clone()


def mean_of(model):
    return torch.stack(gather(weights(model))).mean(0)


def agree(tensor):
    return len({tuple(one.flatten().tolist()) for one in gather(tensor.detach())}) == 1


@on_workers(2)
def test_evaluation_without_no_grad():
    for scored in (lambda model: model, lambda model: model.module):
        model, optimizer = start()
        for _ in range(3):
            train(model.train(), optimizer, 5)
            assert not agree(weights(model))
            model.eval()
            assert agree(scored(model)(HELD_OUT)) and agree(scored(model)(-HELD_OUT))


@on_workers(2)
def test_training_in_eval_mode_is_no_evaluation():
    ends = []
    for is_training in True, False:
        model, optimizer = start()
        train(model.train(is_training), optimizer, 20)
        ends.append(weights(model))
    assert torch.equal(*ends)


def emas_of(source):
    emas = [AveragedModel(source, multi_avg_fn=get_ema_multi_avg_fn(decay)).eval() for decay in (0.5, 0.9)]
    return emas, lambda: [ema.update_parameters(source) for ema in emas]


@on_workers(2)
def test_each_ema_becomes_its_mean():
    for source in (lambda model: model.module, lambda model: model):
        model, optimizer = start()
        emas, update = emas_of(source(model))
        for _ in range(3):
            train(model, optimizer, 5, update)
            own, means = weights(model), [mean_of(ema) for ema in emas]
            with torch.no_grad():
                scores = [ema(HELD_OUT) for ema in emas]
            assert all(map(agree, scores)) and torch.equal(weights(model), own)
            torch.testing.assert_close([weights(ema) for ema in emas], means)


@on_workers(2)
def test_ema_after_the_model():
    """Inside `averaged()`, and after an evaluation of the model that has left a graph behind."""
    model, optimizer = start()
    (ema, _), update = emas_of(model.module)
    train(model, optimizer, 5, update)
    with model.averaged():
        assert agree(ema(HELD_OUT))
    train(model, optimizer, 5, update)
    assert agree(model.eval()(HELD_OUT)) and agree(ema(HELD_OUT))


@on_workers(2)
def test_copies_that_stay_as_they_are():
    """A frozen model of each rank, a teacher in every step, and an EMA that one rank scores alone."""
    frozen, (model, optimizer) = network(seed=10 + dist.get_rank()).eval(), start()
    (teacher, alone), update = emas_of(model.module)
    untouched, update_untouched = emas_of(model.module)
    before, steps = weights(frozen), count(1)

    @torch.no_grad()
    def after_step():
        update(), update_untouched(), teacher(torch.randn(4, 8))
        if next(steps) == 10:
            frozen(HELD_OUT)
            if dist.get_rank() == 0:
                alone(HELD_OUT)

    train(model, optimizer, 12, after_step)
    assert torch.equal(weights(frozen), before)
    assert all(torch.equal(weights(one), weights(same)) for one, same in zip((teacher, alone), untouched))


@on_workers(2)
def test_copy_can_be_freed():
    model, optimizer = start()
    reference = weakref.ref(best := deepcopy(model.module))
    train(model, optimizer, 2)
    assert torch.equal(weights(deepcopy(best)), weights(best))
    del best
    gc.collect()
    train(model, optimizer, 2)
    assert reference() is None


def loaded(folder, state):
    dcp.load(state := deepcopy(state), checkpoint_id=folder, no_dist=True)
    return state


def flat(state):
    return torch.cat([tensor.flatten() for tensor in state.values()])


@on_workers(2)
def test_distributed_checkpoint(tmp_path):
    folder, (model, optimizer) = tmp_path, start()
    train(model, optimizer, 20)
    with model.averaged():
        mean = weights(model)
    own, state = weights(model), dict(zip(("model", "optimizer"), get_state_dict(model, optimizer)))
    dcp.save(state, checkpoint_id=folder / "all")
    found = loaded(folder / "all", state)
    assert torch.equal(flat(found["model"]), mean) and torch.equal(weights(model), own)
    torch.testing.assert_close(found["optimizer"]["state"], gather(state["optimizer"]["state"])[0], rtol=0, atol=0)

    dcp.async_save(state["model"], checkpoint_id=folder / "async").result()
    assert torch.equal(flat(loaded(folder / "async", state["model"])), gather(own)[0])

    mine = {f"rank{dist.get_rank()}": state["model"]}
    dcp.save(mine, checkpoint_id=folder / "each")
    assert torch.equal(flat(*loaded(folder / "each", mine).values()), own)
