"""Ranks with different classes fall back to All-Reduce and learn as with DDP. IID shards never fall back."""

import os
from copy import deepcopy
from itertools import product

import pytest
import torch
import torch.distributed as dist
from gloo_workers import on_workers
from test_ddp_parity import are_equal, logged, state_of
from torch import nn
from torch.nn.functional import cross_entropy

from rscd_nb import parallelize
from rscd_nb.benchmarks.language import texts
from rscd_nb.models.gpt import GPT

os.environ["CUDA_VISIBLE_DEVICES"] = ""  # there may be more workers than GPUs

GENERATOR = torch.Generator().manual_seed(0)
CENTERS, LABELS = torch.randn(10, 32, generator=GENERATOR), torch.arange(1200) // 120
INPUTS, HELD_OUT = CENTERS[LABELS] + 1.5 * torch.randn(2, 1200, 32, generator=GENERATOR)
OPTIMIZERS = {"sgd": lambda p: torch.optim.SGD(p, 0.02, 0.9), "adamw": lambda p: torch.optim.AdamW(p, 3e-3)}


def start(optimizer="adamw", method="gossip", seed=0, **options):
    torch.manual_seed(seed)
    model = parallelize(nn.Sequential(nn.Linear(32, 32), nn.ReLU(), nn.Linear(32, 10)), method, **options)
    return model, OPTIMIZERS[optimizer](model.parameters())


def train(model, optimizer, order, steps, batch=16, micro_batches=1):
    """Each rank's shard is its part of `order`."""
    rank = dist.get_rank()
    shard = order.chunk(dist.get_world_size())[rank]
    for step in steps:
        optimizer.zero_grad()
        drawn = torch.randperm(len(shard), generator=torch.Generator().manual_seed(8 * step + rank))[:batch]
        for part in shard[drawn].chunk(micro_batches):
            cross_entropy(model(INPUTS[part]), LABELS[part]).backward()
        optimizer.step()
    return model


def has_fallen_back(model):
    return model.monitor.gradients.are_averaged


def top1(model):
    return 100 * (model.module(HELD_OUT).argmax(1) == LABELS).float().mean().item()


SORTED = torch.arange(1200)


@on_workers(2)
def test_sorted_shards():
    """Also in a stream, whose replicas fit their own classes between two merges. No rank needs the mean afterwards."""
    for optimizer in OPTIMIZERS:
        expected = top1(train(*start(optimizer, "ddp"), SORTED, range(100)))
        for options in {}, {"sync_every": 32, "overlap": 1}:
            with logged() as lines:
                model = train(*start(optimizer, **options), SORTED, range(100))
            assert has_fallen_back(model) and are_equal(state_of(model)), (optimizer, options)
            assert top1(model) > expected - 1.5, (optimizer, options, top1(model), expected)
            assert ["different distributions" in line for line in lines] == ([] if dist.get_rank() else [True])


@pytest.mark.slow
@on_workers(2)
def test_accumulated_gradients():
    assert has_fallen_back(train(*start(), SORTED, range(40), batch=32, micro_batches=4))


@pytest.mark.slow
@on_workers(2)
def test_methods_that_do_as_told():
    for method, options in ("gossip", {"correct_noise": False}), ("diloco", {}), ("local-sgd", {}):
        assert not has_fallen_back(train(*start(method=method, **options), SORTED, range(34))), method


@pytest.mark.slow
@on_workers(2)
def test_resumed_before_the_fallback():
    """Between the report that shows the skew and the comparison that acts on it."""
    model, optimizer = start()
    train(model, optimizer, SORTED, range(11), batch=64)
    saved = deepcopy([model.state_dict(), optimizer.state_dict(), model.gossip_state_dict()])
    assert not has_fallen_back(model) and has_fallen_back(train(model, optimizer, SORTED, range(11, 18), batch=64))
    resumed, optimizer = start()
    for load, state in zip((resumed.load_state_dict, optimizer.load_state_dict, resumed.load_gossip_state_dict), saved):
        load(state)
    assert torch.equal(state_of(train(resumed, optimizer, SORTED, range(11, 18), batch=64)), state_of(model))


class OnSparse(nn.Linear):
    def forward(self, words):
        if isinstance(words, list):
            words = torch.zeros(len(words), 4000).scatter_(1, torch.tensor(words), 1.0)
        return super().forward(words.to_dense())


@pytest.mark.slow
@on_workers(2)
def test_form_of_the_inputs():
    """Bags of words are mostly zeros, and may be given as sparse tensors or as lists of their words."""
    for form in ("dense", "sparse", "lists"):
        model = parallelize(OnSparse(4000, 10))
        optimizer = OPTIMIZERS["adamw"](model.parameters())
        for _ in range(33):
            words, labels = torch.randint(4000, (32, 10)), torch.randint(5, (32,)) + 5 * dist.get_rank()
            bags = torch.zeros(32, 4000).scatter_(1, words, 1.0)
            optimizer.zero_grad()
            inputs = {"dense": bags, "sparse": bags.to_sparse(), "lists": words.tolist()}[form]
            cross_entropy(model(inputs), labels).backward()
            optimizer.step()
        assert has_fallen_back(model), form


@pytest.mark.slow
@on_workers(4)
def test_ranks_that_read_one_corpus_in_order():
    text = texts()[0]
    for seed in range(10, 16):
        torch.manual_seed(seed)
        model = parallelize(GPT(context=32, width=32, depth=1, heads=2))
        first = int(torch.randint(len(text), ())) + dist.get_rank() * len(text) // 4
        optimizer = OPTIMIZERS["adamw"](model.parameters())
        for step in range(65):
            rows = text[(first + 32 * (8 * step + torch.arange(8)[:, None]) + torch.arange(33)) % len(text)]
            optimizer.zero_grad()
            cross_entropy(model(rows[:, :-1]), rows[:, 1:]).backward()
            optimizer.step()
        assert not has_fallen_back(model), seed


def check_iid_shards(seeds, steps):
    for seed, (batch, optimizer) in zip(seeds, list(product((1, 600, 16, 4, 200), OPTIMIZERS)) * 2):
        order = torch.randperm(1200, generator=torch.Generator().manual_seed(seed))
        options = {"sync_every": 16, "overlap": 1} if seed % 3 == 2 else {}
        model = train(*start(optimizer, seed=seed, **options), order, range(steps), batch)
        assert not has_fallen_back(model), (seed, batch, optimizer)


@pytest.mark.slow
@on_workers(2)
def test_iid_shards():
    check_iid_shards(range(6), 33)


@pytest.mark.slow
@on_workers(2)
def test_iid_shards_of_twenty_seeds():
    check_iid_shards(range(20), 130)
