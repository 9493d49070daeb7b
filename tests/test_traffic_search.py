"""The sweeps of the comparison at equal traffic are those that its search selects from the committed records."""

import math
import random
import tomllib
from dataclasses import replace
from pathlib import Path
from types import ModuleType, SimpleNamespace

import nbformat
import pandas as pd
import pytest

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[1]
STUDY, BLOCKING = ROOT / "config/study", "streaming_diloco"


@pytest.fixture
def script(monkeypatch):
    """The experiment's notebook, without its last cell, which trains."""
    monkeypatch.chdir(ROOT)
    module = ModuleType("equal_traffic")
    for cell in nbformat.read(ROOT / "nbs/experiments/equal_traffic.ipynb", 4).cells[:-1]:
        if cell.cell_type == "code":
            exec(cell.source, vars(module))
    return module


def test_sweeps_follow_the_search(script, tmp_path):
    known = script.by_experiment(script.load_both(tmp_path)[0])
    tuning, compared = [], []
    for arms in script.SETTINGS.values():
        stages = script.stages(arms, known)
        tried, best, repeated = ([keys for keys in cells if script.run_of(keys, known)] for cells in stages)
        tuning += tried
        compared += best + repeated
    for name, cells in {"equal_traffic_tuning": tuning, "equal_traffic": compared}.items():
        assert cells and tomllib.loads((STUDY / f"{name}.toml").read_text())["set"]["run"] == cells


def test_every_search_ends_whatever_the_losses(script, monkeypatch):
    def run_of(keys, seed):
        loss = random.Random(f"{seed} {keys}").random()
        return SimpleNamespace(record={"diverged_at": 1} if loss > 0.9 else {"final": {"val_loss": loss}})

    monkeypatch.setattr(script, "run_of", run_of)
    later = [arm.starting_from({}) for arm in script.ALLREDUCE_AND_DEFAULT + script.SLOW_BASELINES]
    for arm in [*(arm for arms in script.SETTINGS.values() for arm in arms), *later]:
        for seed in range(20):
            tuning, compared = script.cells_of(arm, seed)
            assert len({str(keys) for keys in tuning}) == arm.trials and compared
            best = script.chosen(arm._replace(set_after_tuning={}), seed)[0]
            assert arm.control_of or math.isfinite(script.tuning_loss(seed, arm, best))


def test_the_gpt_meets_the_two_best_baselines(script, tmp_path):
    top1 = {"short_diloco": 70, "overlapped_diloco": 60, "eager_diloco": 60, "noloco": 77}
    runs = [run for run in script.load_both(tmp_path)[0] if not run.record["arm"].endswith(tuple(top1))]
    known, model = script.by_experiment(runs), next(run for run in runs if run.record["arm"] == "eight_slow_diloco")
    assert script.best_arms(known) == []
    for arm in script.SETTINGS["eight machines, further baselines"]:
        while missing := [keys for keys in sum(script.cells_of(arm, known), []) if not script.run_of(keys, known)]:
            for cfg in map(script.config_of, missing):
                is_extreme, is_tuning = cfg.train.sync_every != 21, cfg.train.seed == script.TUNING_SEED
                loss = 1 / cfg.train.sync_every if is_tuning else is_extreme  # the final runs rank them differently
                record = dict(arm=cfg.train.name, config=cfg.model_dump(), steps=cfg.train.epochs)
                record |= dict(final={"val_loss": loss}, test={"top1": top1[arm.name.removeprefix("eight_slow_")]})
                known[script.experiment_of(cfg, 1)] = replace(model, record=model.record | record)
    arms = {arm.name: arm.keys | arm.first for arm in script.best_arms(known)}
    assert [*arms] == ["eight_allreduce", *(f"eight_slow_{name}" for name in ("by_size", "short_diloco", BLOCKING))]
    assert [keys.get("sync_every") for keys in arms.values()] == [None, 9, 21, 15]
    assert arms[f"eight_slow_{BLOCKING}"]["exchange"] == "reduce-scatter"
    assert [arm.rounds for arm in script.best_arms(known)] == [0, 0, 2, 2]


def test_the_gpt_is_tuned_once_and_trained_with_three_seeds(script, tmp_path, monkeypatch):
    short = dict(LOSSES=tmp_path / "losses.csv", RECORDED=tmp_path / "none.csv", WARM_UP=4, STEPS=12, TUNING_STEPS=8)
    for name, value in short.items():
        monkeypatch.setattr(script, name, value)
    arms = [arm._replace(machines=4, trials=2, rounds=0) for arm in (script.SLOW_DEFAULT, script.BASELINES[0])]
    script.compare_on_gpt(arms)
    table = pd.read_csv(script.LOSSES)
    assert [*zip(table["steps"], table["seed"])] == 2 * [(8, 100), (8, 100), (12, 101), (12, 102), (12, 103)]
    for _, rows in table.groupby("arm"):
        assert {*rows["setting"][2:]} == {rows["setting"][rows["loss"][:2].idxmin()]}
    monkeypatch.delattr(script, "train_gpt")
    script.compare_on_gpt(arms)


def test_the_gpt_takes_all_reduces_rate(script, tmp_path, monkeypatch):
    short = dict(LOSSES=tmp_path / "losses.csv", RECORDED=tmp_path / "none.csv", WARM_UP=4, STEPS=8, TUNING_STEPS=4)
    for name, value in (short | dict(SEEDS=(101,))).items():
        monkeypatch.setattr(script, name, value)
    allreduce = script.allreduce_with("muon", 8e-3)._replace(trials=2)
    script.compare_on_gpt(script.at_rate_of(allreduce, "muon", script.GPT_OVERLAPPED))
    table = pd.read_csv(script.LOSSES)
    assert [*table["arm"].str.removeprefix("same_rate_muon_")] == [*2 * ["allreduce"], "by_size", "overlapped_diloco"]
    assert {*table["setting"][2:]} == {table["setting"][table["loss"][:2].idxmin()]}
    assert table["loss"].map(math.isfinite).all()
