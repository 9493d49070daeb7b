"""From training a user's update rules to what the report and a sweep say of them."""

import io
import shutil
import subprocess
import sys
from contextlib import chdir
from pathlib import Path

import matplotlib.pyplot as plt
import numpy as np
import pandas as pd
import pytest
from invented_runs import invent, write
from own_parts import write_project

from rscd_nb.analysis.report_folder import record_files
from rscd_nb.analysis.spreadsheet import runs_csv
from rscd_nb.config import Config, load_config
from rscd_nb.core import UserError, read_jsonl, write_atomic
from rscd_nb.jobs.progress import run_states
from rscd_nb.jobs.sweep import diverged, load_sweep, run_in_turn
from rscd_nb.reporting.answer import answer_section
from rscd_nb.reporting.curves import curves_section
from rscd_nb.reporting.latex import latex_table
from rscd_nb.reporting.learning_rates import rates_section
from rscd_nb.reporting.run_set import load_run_set
from rscd_nb.reporting.training_setup import training_section
from rscd_nb.training.identity.own_files import keep_files
from rscd_nb.training.train import train

pytestmark = pytest.mark.slow

RULES = """
from torch import nn
from rscd_nb.algorithms.update_rule import UpdateRule

def net(num_classes):
    return nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(3, num_classes))

class Plain(UpdateRule):
    def step(self, x, g):
        return self.mix(x - self.lr * g)

class Unstable(UpdateRule):
    def step(self, x, g):
        return self.mix(self.update(x, g)) * (1e30 if self.cfg.seed else 1)

class Periodic(UpdateRule):
    def step(self, x, g):
        self.log("count", self.steps)
        y = self.update(x, g)
        return self.average(y) if self.steps % 3 == 2 else y
"""
SMALL = dict(model="rules.py:net", optimizer="sgd", lr=0.1, padding=1, bn_images=0)  # three steps per epoch


@pytest.fixture(autouse=True)
def project(tmp_path):
    write_project(tmp_path)
    (tmp_path / "rules.py").write_text(RULES)
    with chdir(tmp_path):
        yield
    plt.close("all")


def overrides(**keys):
    return [f"train.{key}={value}" for key, value in (SMALL | keys).items()]


def fit(folder, **keys):
    return train(load_config("data.toml", "train.toml", overrides(simulate=4, **keys)), f"runs/{folder}")


def invented(folder, top1=70, data=None, facts=None, **keys):
    cfg = Config(data=data or {}, train={"epochs": 2} | keys)
    record, lines = invent(folder, cfg, np.random.default_rng(0), top1, **facts or {})
    write(Path("runs"), record, lines)
    return record["final"]["top1"]


def read(*sections, folder="runs"):
    """The prose of some sections, and their figures and tables by name."""
    blocks = [block for section in sections for block in section(load_run_set(folder))]
    return "\n".join(b for b in blocks if isinstance(b, str)), {b.name: b for b in blocks if not isinstance(b, str)}


def legend_colors(plot):
    (legend,) = plot.figure.legends
    return {text.get_text(): line.get_color() for text, line in zip(legend.get_texts(), legend.get_lines())}


@pytest.mark.slow
def test_only_settings_with_an_effect_are_reported():
    fit("plain0", strategy="rules.py:Plain", weight_decay=5e-4)
    fit("plain1", strategy="rules.py:Plain", momentum=0.5, seed=1)
    assert [(row.label, len(row.runs)) for row in load_run_set("runs").rows] == [("Plain", 2)]
    assert not any(word in read(training_section)[0] for word in ("SGD", "Adam", "0.0005"))

    fit("gossip", strategy="gossip", order="atc", weight_decay=5e-4)
    text, blocks = read(training_section, answer_section)
    assert "The optimizer of gossip is SGD (Nesterov momentum 0.9). Its weight decay is 0.0005," in text
    assert "optimizer, momentum and weight decay have no effect on Plain." in text
    assert "gossip differs from Plain also in optimizer" in text
    assert blocks["settings"].frame.set_index("method").to_dict("index") == {
        "gossip": {"optimizer": "SGD", "momentum": "0.9", "weight decay": "0.0005"},
        "Plain": {"optimizer": "–", "momentum": "–", "weight decay": "–"},
    }


@pytest.mark.slow
def test_a_method_that_diverges_does_not_win():
    slow, lucky = fit("slow", strategy="gossip", lr=1e-4), fit("0", strategy="rules.py:Unstable", lr=1)
    assert lucky["final"]["top1"] > slow["final"]["top1"]
    for folder, seed, lr in (("1", 1, 1), ("2", 2, 1), ("fast", 1, 2)):
        with pytest.raises(UserError, match="not finite"):
            fit(folder, strategy="rules.py:Unstable", seed=seed, lr=lr)
    text, blocks = read(answer_section)
    top1 = slow["final"]["top1"]
    assert f"**gossip reached {top1:.1f} % top-1 accuracy. Unstable (lr 1) diverged in 2 of 3 seeds.**" in text
    table = blocks["results"].frame
    assert table[["seeds", "diverged"]].to_numpy().tolist() == [["1", "0"], ["3", "2"], ["1", "1"]]
    assert [*table["Δ top-1"]] == ["baseline", "–", "–"]

    runs = [run for row in load_run_set("runs").all_rows for run in row.all_runs]
    assert pd.read_csv(io.StringIO(runs_csv(runs)))["diverged at step"].count() == 3
    for name, content in record_files(runs, Path("runs")).items():
        write_atomic(name, content)
    assert read(answer_section, folder="records")[0] == text


def test_curves_of_a_rule_whose_period_divides_the_epoch_and_the_logging_interval():
    record = fit("ours", name="Ours", strategy="rules.py:Periodic", topology="ring", log_every=3, epochs=4)
    lines = pd.DataFrame(read_jsonl(Path("runs/ours/metrics.jsonl")))
    assert lines["consensus"].max() < 1e-6
    plots = read(curves_section)[1]
    drawn = {name: plot.figure.axes[0].lines[0].get_xydata() for name, plot in plots.items()}
    means = lines.groupby(np.ceil(lines["step"] / 3))["distance"].mean()
    np.testing.assert_allclose(drawn["consensus"], means[means > 1e-6].reset_index())
    np.testing.assert_allclose(drawn["logged"][:, 1], [1, 4, 7, 10])
    np.testing.assert_allclose(drawn["bytes"], lines[["bytes_sent", "top1"]].dropna())
    assert all([*legend_colors(plot)] == ["Ours"] for plot in plots.values())
    assert f",Ours,{record['bytes_sent']}," in (csv := runs_csv(load_run_set("runs").runs))
    assert "ring" not in csv, "the rule never mixes"


def test_figures_show_each_method_at_its_best_rate_in_one_color():
    best, rates = {}, (0.01, 0.1, 1)
    for name, scores in {"A": (70, 60, 50), "B": (40, 65, 45), "C": (30, 40, 55)}.items():
        keys = dict(strategy=f"rules.py:{name}", facts={"disturbed": name == "A"})
        best[name] = max(invented(f"{name}{lr}", top1, lr=lr, **keys) for lr, top1 in zip(rates, scores))
    text, blocks = read(answer_section, curves_section, rates_section)
    assert "the lowest tried for A, and the highest tried for C," in text and "also in learning rate" not in text
    assert "A (lr 0.1)" not in text, "the baseline is not compared with itself"
    assert [line.get_ydata()[-1] for line in blocks["epochs"].figure.axes[0].lines] == [*best.values()]
    assert [max(line.get_ydata()) for line in blocks["rates"].figure.axes[0].lines] == [*best.values()]
    colors = legend_colors(blocks["epochs"])
    assert len({*colors.values()}) == 3 and legend_colors(blocks["rates"]) == colors
    assert legend_colors(blocks["time"]) == {name: colors[name] for name in "BC"}


def test_mean_and_worst_worker():
    for seed, (scores, local) in enumerate([([10, 20, 60], [90, None, 70]), ([50, 14, 32], [60, None, 80])]):
        facts = {"worker_top1": scores, "worker_top1_local": local, "worker_images": 100 + seed}
        invented(str(seed), data={"partition": "dirichlet"}, facts=facts, seed=seed, worker_images=100 + seed)
    tables = read(answer_section)[1]
    assert tables["results"].frame.filter(like="worker").to_numpy().tolist() == [["31.0", "12.0"]]
    assert tables["scores"].frame.filter(like="worker").to_numpy().tolist() == [["75.0", "65.0"]]


@pytest.mark.skipif(not shutil.which("pdflatex"), reason="needs pdflatex")
def test_the_table_compiles():
    invented("a", name="β_rule", data={"root": "[Straße] 5% & #1"})
    invented("b", data={"root": r"*\undefined{ ^~<|>"})
    Path("results.tex").write_text(latex_table(*read(answer_section)[1]["results"][:3]))
    paper = r"\documentclass{article}\usepackage{booktabs,graphicx}\begin{document}\input{results}\end{document}"
    done = subprocess.run(["pdflatex", "-halt-on-error", paper], stdin=subprocess.DEVNULL, capture_output=True)
    assert done.returncode == 0 and b"Overfull" not in done.stdout, done.stdout


@pytest.mark.parametrize("jobs", [pytest.param(1, marks=pytest.mark.slow), pytest.param(2, marks=pytest.mark.nightly)])
def test_divergence_is_a_result_of_a_sweep(jobs):
    def sweep(*options):
        sets = [f"--set={override}" for override in overrides(strategy="rules.py:Unstable", epochs=1)]
        command = [sys.executable, "-m", "rscd_nb.cli", "sweep", "sweep.toml", "--nproc=2", *sets, *options]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout

    Path("sweep.toml").write_text('data = ["data.toml"]\ntrain = ["train.toml"]\n[set]\n"train.seed" = [0, 1]')
    assert "1 of them diverged" in sweep(f"--jobs={jobs}")
    assert [run["state"] for run in run_states("runs")] == ["finished", "diverged"]
    assert "Unstable & 2 & 1 &" in Path("runs/report/results.tex").read_text()
    again = load_sweep("sweep.toml", tuple(overrides(strategy="rules.py:Unstable", epochs=1, seed=1)))
    (file,) = Path("runs").glob("*/diverged.json")
    written = file.stat().st_mtime_ns
    assert run_in_turn(again, 2, Path("runs")) == [] and file.stat().st_mtime_ns == written
    Path("rules.py").write_text(RULES.replace("1e30", "1"))
    assert not diverged(again.config(0), 2, "runs")
    keep_files(again.config(0), file.parent)  # as an attempt does that fails before its first step
    assert not diverged(again.config(0), 2, "runs")
