"""`train` ends with the weights of a plain PyTorch loop on the same batches, or refuses before training."""

import sys
from itertools import product
from typing import NamedTuple

import idioms
import numpy as np
import plain_loop
import pytest
import torch
from bars import TESTS, config, final_state, fit, fit_one_epoch, write_bars

from rscd_nb.base.randomness import CPU, worker_seed
from rscd_nb.core import UserError
from rscd_nb.data.loader import eval_loader, train_loader
from rscd_nb.data.pipeline import partition, read_dataset
from rscd_nb.jobs.launch import run_workers

pytestmark = pytest.mark.nightly

RULES = f"{TESTS}/idiom_rules.py"
METHODS = {
    "allreduce": (plain_loop.all_reduce, dict(strategy="allreduce")),
    "atc": (plain_loop.adapt_then_combine, dict(strategy="gossip", order="atc")),
    "awc": (plain_loop.combine_then_adapt, dict(strategy="gossip")),
    "decent-dp": (plain_loop.combine_then_adapt, dict(strategy="decent-dp")),
    "graph": (plain_loop.adapt_then_combine, dict(strategy="gossip", topology="star", order="atc")),
    "concatenates": (plain_loop.lazy_mixing, dict(strategy=f"{RULES}:Concatenates")),
    "matrices": (plain_loop.lazy_mixing, dict(strategy=f"{RULES}:AsMatrices")),
    "noisy": (plain_loop.noisy_and_delayed, dict(strategy=f"{RULES}:NoisyAndDelayed")),
    "sam": (plain_loop.sam, dict(strategy=f"{RULES}:SAM")),
}


class Case(NamedTuple):
    method: str
    model: str = "batch_norm"
    optimizer: str = "momentum"
    loss: str = "balanced"
    accumulate: int = 2

    def __str__(self):
        return "-".join(map(str, self))

    def config(self, root, simulate):
        parts = {key: f"{TESTS}/idioms.py:{getattr(self, key)}" for key in ("model", "optimizer", "loss")}
        return config(root, **parts, **METHODS[self.method][1], accumulate=self.accumulate, simulate=simulate, seed=3)

    def refusal(self):
        has_buckets = self.method in ("atc", "awc", "decent-dp")
        reasons = {
            "does not depend on 2 of its parameters": self.model == "Unused",
            "assigns to p.data": self.method == "decent-dp" and bool({*self} & {"Assigns", "GlobalNorm", "MaxNorm"}),
            "in the model's order": has_buckets and self.optimizer == "DecaysByLayer",
            "keeps references": not has_buckets and self.method != "allreduce" and self.optimizer == "CachesData",
        }
        return next((words for words, applies in reasons.items() if applies), None)


def all_pairs():
    """Each method with each model, and with the optimizers and losses in turn."""
    for (i, method), (j, model) in product(enumerate(METHODS), enumerate(idioms.MODELS)):
        optimizer = idioms.OPTIMIZERS[(2 * i + j) % len(idioms.OPTIMIZERS)]
        optimizer = "momentum" if (model, optimizer) == ("MaxNorm", "CachesData") else optimizer  # wrong in any loop
        yield Case(method, model, optimizer, idioms.LOSSES[(i + j) % len(idioms.LOSSES)], 1 + (i + j // 2) % 2)


CASES = list(all_pairs())
SAMPLE = [Case("sam"), Case("allreduce", optimizer="KeepsGradient"), Case("awc", "MaxNorm"), *CASES[::7]]


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    return write_bars(tmp_path_factory.mktemp("bars"))


def plain_models(case, cfg):
    data, t, workers = read_dataset(cfg.data.root), cfg.train, []
    shards = partition(data.train.labels, 2, cfg.data)
    counts = [torch.tensor(np.bincount(data.train.labels[shard], minlength=4)).float() for shard in shards]
    loader = train_loader(cfg, data.train, dict(enumerate(shards)), 2, CPU)
    batches = [batch for epoch in range(t.epochs) for batch in loader.epoch(epoch)]
    model, optimizer, loss = (getattr(idioms, name) for name in case[1:4])
    for rank in range(2):
        plain_loop.random_state(t.seed)
        parts = model(4), optimizer, loss(sum(counts), counts[rank], rank)
        workers.append(plain_loop.Worker(*parts, worker_seed(t.seed, rank), t.lr, t.weight_decay, t.accumulate))
    plain_loop.train(workers, METHODS[case.method][0], batches)
    return [worker.model.eval() for worker in workers]


def difference(case, cfg, folder, outcome):
    """Words for how a run's record or error differs from what is expected; empty if it does not."""
    if isinstance(outcome, str) or case.refusal():
        is_refused = case.refusal() and case.refusal() in outcome and not folder.exists()
        return "" if is_refused else f"expected the refusal {case.refusal()}, got {outcome!s:.300}"
    models, found = plain_models(case, cfg), final_state(folder)
    for name in [*dict(models[0].named_parameters()), *(name for name in found if "running" in name)]:
        if not (error := (sum(model.state_dict()[name] for model in models) / 2 - found[name]).abs().max()) < 1e-4:
            return f"{name} differs by {error:.2g}"
    ((images, labels),) = eval_loader(cfg, read_dataset(cfg.data.root).val, np.arange(32), 32, CPU).epoch()
    top1 = [100 * (model(images.contiguous()).argmax(1) == labels).float().mean().item() for model in models]
    return "" if top1 == outcome["worker_top1"] or case.model == "AlwaysDropsOut" else f"the workers score {top1}"


def train_all(runs, is_interrupted=False):
    """The record or the error of each run."""
    outcomes = []
    for folder, cfg in runs.items():
        try:
            if is_interrupted:
                fit_one_epoch(cfg, folder)
            outcomes.append(fit(cfg, folder))
        except UserError as error:
            outcomes.append(str(error))
    return outcomes


def on_workers(runs, simulate, **options):
    path, module = sys.path, __name__

    def work():
        sys.path[:] = path
        return __import__(module).train_all(runs, **options)

    return train_all(runs, **options) if simulate else run_workers(work, 2)[0]


@pytest.mark.parametrize("simulate", [2, 0], ids=["simulated", "real"])
@pytest.mark.parametrize("cases", [SAMPLE, pytest.param(CASES, marks=pytest.mark.nightly)], ids=["sample", "all"])
def test_agrees_or_is_refused(root, tmp_path, cases, simulate):
    runs = {tmp_path / str(case): case.config(root, simulate) for case in cases}
    results = zip(cases, runs.values(), runs, on_workers(runs, simulate), strict=True)
    wrong = [f"{result[0]}: {words}" for result in results if (words := difference(*result))]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize("simulate", [2, 0], ids=["simulated", "real"])
def test_resumes_exactly(root, tmp_path, simulate):
    cases = [Case("sam"), Case("noisy", "DropsLayers", "Assigns", "random_smoothing"), Case("awc", "AlwaysDropsOut")]
    for name in ("whole", "resumed"):
        runs = {tmp_path / name / str(case): case.config(root, simulate) for case in cases}
        on_workers(runs, simulate, is_interrupted=name == "resumed")
    for case in cases:
        states = (final_state(tmp_path / name / str(case)) for name in ("whole", "resumed"))
        torch.testing.assert_close(*states, rtol=0, atol=0, msg=str(case))
