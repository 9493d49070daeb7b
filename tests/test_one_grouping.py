"""The report, `rscd advise` and `outcomes` agree on the methods, their learning rates, the baseline and the numbers."""

import json
from pathlib import Path

import numpy as np
import pytest
from invented_runs import invent, write

from rscd_nb.analysis.compare import outcomes
from rscd_nb.analysis.factors import at_best_rates, baselines
from rscd_nb.analysis.number_format import points
from rscd_nb.analysis.recommendation import advise
from rscd_nb.analysis.runs import load_diverged, load_runs
from rscd_nb.cli import advise_command
from rscd_nb.clock.cluster import Link, Machines
from rscd_nb.config import Config
from rscd_nb.core import UserError, write_atomic
from rscd_nb.reporting.run_set import load_run_set
from rscd_nb.reporting.summary import summary
from rscd_nb.training.divergence import DIVERGED

pytestmark = pytest.mark.slow

MACHINES = Machines(0.05, nodes=8, per_node=1, between=Link(1e-4, 100e6 / 8))
SMALL = {"model": "narrow_resnet", "width": 8, "epochs": 3}
GOSSIP = {"strategy": "gossip"}
SEEDS = (0, 1, 2)


def add(folder: Path, top1: float, seeds=SEEDS, facts: dict | None = None, split_seed: int = 0, **train) -> None:
    """Write runs that end near an accuracy, or that diverged if it is nan."""
    for seed in seeds:
        number = len([*folder.iterdir()])
        cfg = Config(data={"partition_seed": split_seed}, train=SMALL | train | {"seed": seed})
        record, lines = invent(f"run{number}", cfg, np.random.default_rng(number), np.nan_to_num(top1), **facts or {})
        if np.isnan(top1):
            write_atomic(folder / record["run"] / DIVERGED, json.dumps(record | {"diverged_at": 5}))
        else:
            write(folder, record, lines)


def more_seeds_at_the_best_rate(folder: Path) -> None:
    for lr, top1 in ((0.001, 60), (0.002, 70), (0.004, 65)):
        add(folder, top1, seeds=(8, 9), lr=lr)
        add(folder, top1 + 2000 * lr, seeds=(8, 9), lr=lr, **GOSSIP)
    add(folder, 67, lr=0.002)
    add(folder, 72, lr=0.002, **GOSSIP)


def a_seed_diverges_at_the_best_rate(folder: Path) -> None:
    add(folder, 70)
    add(folder, 60, lr=0.01, **GOSSIP)
    add(folder, 80, seeds=(0, 1), lr=0.1, **GOSSIP)
    add(folder, np.nan, seeds=[2], lr=0.1, **GOSSIP)


def versions_differ(folder: Path) -> None:
    add(folder, 70)
    add(folder, 60, **GOSSIP)
    add(folder, 75, seeds=(3, 4), facts={"versions": {"torch": "2.15.0"}}, **GOSSIP)


def two_baselines_and_twins(folder: Path) -> None:
    add(folder, 60, seeds=range(4))
    add(folder, 70, optimizer="sgd")
    add(folder, 50, name="again")
    add(folder, 65, **GOSSIP)


def splits_are_repetitions(folder: Path) -> None:
    for seed in SEEDS:
        add(folder, 70, seeds=[seed], split_seed=seed)
        add(folder, 65, seeds=[seed], split_seed=seed, **GOSSIP)


def gossip_on_another_gpu(folder: Path) -> None:
    add(folder, 70)
    add(folder, 65, **GOSSIP)
    add(folder, 66, facts={"gpu": "NVIDIA A100"}, **GOSSIP)


@pytest.mark.parametrize(
    ("write_runs", "seeds"),
    [
        (more_seeds_at_the_best_rate, [5, 5]),
        (a_seed_diverges_at_the_best_rate, [3, 3]),
        (versions_differ, [2, 3, 3]),
        (two_baselines_and_twins, [3, 3, 3, 4]),
        (splits_are_repetitions, [3, 3]),
        (gossip_on_another_gpu, [3, 3, 3]),
    ],
)
def test_advice_and_outcomes_have_the_rows_of_the_report(tmp_path, write_runs, seeds):
    write_runs(tmp_path)
    rows = load_run_set(tmp_path).all_rows
    reported = {frozenset(run.record["run"] for run in row.runs): row for row in at_best_rates(rows)}
    numbers, runs = summary(rows), load_runs(tmp_path) + load_diverged(tmp_path)

    answer = advise(runs, MACHINES, target=0.5)
    advised = [reported[frozenset(run.record["run"] for run in arm.runs)] for arm in answer.arms]
    assert sorted(answer.table["seeds"]) == seeds
    assert set(advised) == set(reported.values())
    assert set(baselines(rows).values()) == {advised[0]}
    assert len({arm.label for arm in answer.arms}) == len(advised)
    expected = numbers.loc[[row.label for row in advised]]
    assert [*answer.table["final top-1 (%)"]] == [f"{top1:.1f}" for top1 in expected["top1"]]
    gains = ["-" if np.isnan(row.gain) else points(row.gain, row.gain_margin) for row in expected.itertuples()]
    assert [*answer.table["against All-Reduce"]][1:] == gains[1:]

    table = outcomes(runs).sort_values("top1")[["seeds", "top1", "gain", "margin"]]
    np.testing.assert_allclose(table, expected.sort_values("top1")[["seeds", "top1", "gain", "gain_margin"]])


def test_command_does_not_recommend_a_method_that_diverged(tmp_path, capsys):
    add(tmp_path, 70)
    add(tmp_path, 70, wire="bf16")
    add(tmp_path, 80, seeds=(0, 1), **GOSSIP)
    add(tmp_path, np.nan, seeds=[2], **GOSSIP)
    advise_command(tmp_path, compute=0.05, bandwidth="10mbit", nodes=8)
    said = " ".join(capsys.readouterr().out.split())
    assert "Use All-Reduce" in said
    assert "gossip is left out: it diverged in 1 of 3 seeds." in said


def test_diverged_allreduce_is_no_baseline(tmp_path):
    add(tmp_path, np.nan)
    add(tmp_path, 70, **GOSSIP)
    with pytest.raises(UserError, match="All-Reduce diverged"):
        advise(load_runs(tmp_path) + load_diverged(tmp_path), MACHINES)
