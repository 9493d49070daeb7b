"""Steps to a target accuracy, from simulated or real runs, times seconds a step, from a bench or five numbers."""

import html
import io
import json
import math
from dataclasses import replace
from functools import cache
from operator import itemgetter
from pathlib import Path
from shlex import quote
from types import SimpleNamespace
from typing import Any, cast

import ipywidgets as widgets
import numpy as np
import pandas as pd
import tomli_w
import torch
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from scipy import stats

from rscd_nb.algorithms.allreduce import powersgd_bytes, ring_factor
from rscd_nb.algorithms.simulate import memory_needed
from rscd_nb.analysis.explore import has_base
from rscd_nb.analysis.number_format import listed, speed_in_words
from rscd_nb.analysis.number_format import to_unit as duration
from rscd_nb.analysis.recommendation import SPEEDS, WORTH, Answer, chance, over_bandwidth
from rscd_nb.analysis.recommendation_report import check_model
from rscd_nb.analysis.runs import Run, load_runs, settings
from rscd_nb.analysis.statistics import (
    FEWEST,
    interval,
    paired_differences,
    rates_run_with,
    shared_seeds,
    time_to_target,
)
from rscd_nb.analysis.training_time import (
    Arm,
    Clock,
    arms_of,
    clock_of,
    largest_setting,
    seconds_to,
    target_of,
    typical,
)
from rscd_nb.benchmarks import clusters
from rscd_nb.benchmarks.bench import method_words
from rscd_nb.benchmarks.clusters import machines_of, read_bench
from rscd_nb.benchmarks.netbench import NEAR
from rscd_nb.config import TrainConfig
from rscd_nb.core import UserError, parse_rate, rate_name, write_atomic
from rscd_nb.distributed.topology import make_topology
from rscd_nb.legacy.cost import ERROR, LOW, Link, Machines, message_bytes, message_from, rho, traffic_of
from rscd_nb.legacy.rates import Method, at_best
from rscd_nb.legacy.runs import (
    by_learning_rate,
    describe_setting,
    final_top1,
    format_interval,
    mbit_of,
    scores_over,
    top1_by_rate,
)
from rscd_nb.methods import colours_of, in_words, own_name
from rscd_nb.models.resnet50 import make_model

__all__ = [
    "BENCHED", "PASTED", "median_of", "machines_of", "network_machines", "duration", "draw_answer", "has_base",
    "advice_panel", "read_bench", "cluster_from", "check_model", "settings_of", "save_answer", "training_half",
    "answer_text", "trained_seconds", "confirmation", "confirmation_table", "confirmation_sentence", "benched_settings",
    "answers_at", "answers_table", "answers_sentence", "draw_answers", "whole_message",
]  # fmt: skip


class _Picture(Figure):
    "A figure that belongs to no window: a notebook shows it where it is a cell's last value, and threads may draw it."

    def _repr_png_(self) -> bytes:
        buffer = io.BytesIO()
        self.savefig(buffer, dpi=150, facecolor="white")
        return buffer.getvalue()


def _picture(width: int) -> widgets.Image:
    "A place for a figure, as wide as the page up to so many pixels."
    return widgets.Image(
        format="png", layout=widgets.Layout(width="100%", max_width=f"{width}px", height="auto", object_fit="contain")
    )


def _show(picture: widgets.Image, said: widgets.HTML, fig: _Picture | None, sentence: str = "") -> None:
    "Put a figure into a panel, or a sentence where there is none."
    if fig:
        picture.value = fig._repr_png_()
    picture.layout.display = None if fig else "none"
    said.value = (
        html.escape(sentence)
        if fig
        else (
            "<div style='border-left: 4px solid #d55e00; padding-left: 8px; line-height: "
            f"1.4'>{html.escape(sentence)}</div>"
        )
    )


def _reached(run: Run, unit: str, top1: float) -> float | None:  # None: never
    "When a run reached a target, in steps or in seconds of training; it begins with guessing."
    found = time_to_target(scores_over(run, unit), top1, start=(0.0, 100 / len(run.record["data"]["classes"])))
    return None if math.isnan(found) else found


def network_machines(
    record: dict,  # of `rscd bench network`
    mbit: float | None,  # one of its speeds
) -> tuple[Machines, dict[tuple, float]]:  # as `machines_of`; raises UserError
    "An emulated network in which each worker counts as a node."
    return clusters.network_machines(record | {"machines": None}, mbit)


def cluster_from(
    file: Path | None,  # a record of `rscd bench cluster` or `rscd bench network`
    numbers: dict,  # compute (s), bandwidth, latency (text), nodes, per_node; None where not given
) -> tuple[Machines, dict[tuple, float] | None]:  # as `machines_of`; raises UserError
    "Machines from a bench's record or from numbers. In an emulated network, each worker counts as a node."
    machines, benched = clusters.cluster_from(file, numbers)
    if file and read_bench(file)["kind"] == "bench-network":
        machines = replace(machines, nodes=machines.workers, per_node=1)
    return machines, benched


def median_of(
    times: list[float | None],  # None: not reached
    end: float,  # when it was given up
) -> float:  # inf if fewer than half got there
    "Kaplan-Meier estimate of the median time."
    reached = [t for t in times if t is not None]
    censored = stats.CensoredData(uncensored=reached, right=[end] * (len(times) - len(reached)))
    left = stats.ecdf(censored).sf
    return (
        float(next((t for t, p in zip(left.quantiles, left.probabilities) if p <= 0.5), math.inf))
        if reached
        else math.inf
    )


def _chose(method: Method) -> frozenset[int]:
    "The seeds that chose a method's learning rate; none if it had no choice."
    return method.choosing or shared_seeds(top1_by_rate(method.rates))


def _left_out(methods: list[tuple[Method, float]]) -> frozenset[int]:
    "The seeds that chose learning rates, if every method has others at its best one; else none."
    chose = frozenset().union(*(_chose(method) for method, _ in methods))
    return chose if all({run.seed for run in method.rates[rate]} - chose for method, rate in methods) else frozenset()


def recommended(
    arms: list[Arm],  # All-Reduce first
    times: list[float],  # seconds until the target; inf: not by every run
    top1: float,  # the target, percent
) -> Arm:  # raises UserError if no arm qualifies
    """The arm to choose: of those that no other beats by `WORTH`, All-Reduce, or else the one that ends highest, if it
    is sooner than All-Reduce by more than chance."""
    if math.isinf(least := min(times)):
        raise UserError(
            "no arm reached the target in every run; choose a lower one with --target, or train for more epochs."
        )
    near = [arm for arm, t in zip(arms, times) if t <= WORTH * least]
    best = arms[0] if arms[0] in near else max(near, key=lambda arm: np.mean(arm.top1))
    return best if times[0] > chance(arms[0], best, top1) * times[arms.index(best)] else arms[0]


def changes(
    arms: list[Arm],  # All-Reduce first
    times: pd.DataFrame,  # by `over_bandwidth`
    top1: float,  # the target, percent
) -> list[tuple[float, Arm]]:  # the lowest speed in Mbit/s from which on an arm is recommended; 0 for the first
    """The speeds at which the recommendation changes, coming from the fastest network: an arm stays until another is
    `WORTH` times faster, and `recommended`."""
    found, stays = [], recommended(arms, list(times.iloc[-1]), top1)
    for k in range(len(times) - 1, -1, -1):
        row = dict(zip(times, times.iloc[k]))
        if (
            row[stays.name] > WORTH * min(row.values())
            and (new := recommended(arms, list(row.values()), top1)) is not stays
        ):
            found.append((times.index[min(k + 1, len(times) - 1)], stays))
            stays = new
    return [(0.0, stays), *found[::-1]]


def advise(
    runs: list[Run],  # of any settings; the largest with the cluster's workers is taken
    machines: Machines,  # the cluster
    target: float = 0.95,  # as for `target_of`
    benched: dict[tuple, float] | None = None,  # as `machines_of` gives
    startup: float = 0.0,  # seconds until the first step
) -> Answer:  # raises UserError
    "Join trajectories with step times."
    mine = largest_setting(runs, machines.workers)
    if (n := mine[0].setting.workers) != machines.workers:
        raise UserError(
            f"the runs have {n} workers and the cluster {machines.workers} ({machines.nodes} nodes with "
            f"{machines.per_node}); accuracy depends on it: train with --simulate {machines.workers}, or give a "
            f"cluster of {n}."
        )
    arms, left_out = _fitting(arms_of(mine), machines)
    if len(arms) < 2:
        raise UserError(
            " ".join(
                [
                    "only All-Reduce is among the runs, so there is nothing to choose from; train other arms, as "
                    "with rscd sweep config/sweep/should_i_gossip.toml.",
                    *left_out,
                ]
            )
        )
    top1 = target_of(arms, target)
    clocks = {arm.name: clock_of(arm, machines, benched, startup=startup) for arm in arms}
    times = {arm.name: seconds_to(arm, clocks[arm.name], top1) for arm in arms}
    best = recommended(arms, [typical(t) for t in times.values()], top1)
    curves = over_bandwidth(arms, machines, top1, benched, startup)
    said = [
        _recommendation(arms[0], best, times),
        _turns(changes(arms, curves, top1)),
        *left_out,
        *_assumed(mine, arms, clocks),
        _sharper(arms, best, clocks, times),
    ]
    table = pd.DataFrame([_row(arm, arms[0], clocks[arm.name], times[arm.name]) for arm in arms])
    points = {name: typical(t) for name, t in times.items() if clocks[name].measured and math.isfinite(typical(t))}
    return Answer(
        describe_setting(mine[0].setting),
        top1,
        machines,
        rho(machines, mine[0].record["parameters"]),
        table,
        arms,
        best,
        said,
        curves,
        points,
    )


def _fitting(arms: list[Arm], machines: Machines) -> tuple[list[Arm], list[str]]:
    "The arms whose topology the cluster can have, and a sentence about each other."
    fit, said = [], []
    for arm in arms:
        try:
            if traffic := traffic_of(arm.rule):
                make_topology(traffic.topology, machines.workers, machines.per_node)
            fit.append(arm)
        except UserError as e:
            said.append(f"{arm.name} is left out: {e}")
    return fit, said


def _time_in_words(arm: Arm, clock: Clock, times: list[float | None]) -> str:
    "Mean and interval if all runs reached the target; else the Kaplan-Meier median, or a bound."
    reached = [t for t in times if t is not None]
    if len(reached) == len(times):
        mean, half = interval(reached)
        return duration(mean) + ("" if np.isnan(half) else f" ± {100 * half / mean:.0f} %")
    end = clock.at(arm.runs[0].record["steps"], sum(m["kind"] == "epoch" for m in arm.runs[0].metrics))
    median = median_of(times, end)
    return (
        f"median {duration(median)} ({len(reached)} of {len(times)} runs)"
        if math.isfinite(median)
        else f"not in {duration(end)} ({len(reached)} of {len(times)} runs)"
    )


def _gains(base: Arm, arm: Arm) -> list[float]:
    "Points of final top-1 over All-Reduce, for each seed that both have."
    return list(paired_differences(final_top1(base.runs), final_top1(arm.runs)).values())


def _row(arm: Arm, base: Arm, clock: Clock, times: list[float | None]) -> dict:
    "A row of the table."
    gains = _gains(base, arm)
    record = arm.runs[0].record
    memory = _memory(json.dumps(record["config"]["train"]), record["world_size"], len(record["data"]["classes"]))
    return {
        "arm": arm.name,
        "time to target": _time_in_words(arm, clock, times),
        "ms a step": f"{1000 * clock.later:.3g}" + ("" if clock.measured else f" (predicted, ± {100 * ERROR:.0f} %)"),
        "final top-1 (%)": format_interval(arm.top1, 1),
        "against All-Reduce": "-"
        if arm is base or not gains
        else ("+" if np.mean(gains) >= 0 else "") + format_interval(gains, 1),
        "MB a step": f"{record['bytes_sent'] / record['steps'] / 1e6:.2g}" if "bytes_sent" in record else "-",
        "MB a worker": f"{memory / 1e6:.3g}",
        "seeds": len(arm.runs),
    }


@cache
def _memory(train: str, n: int, classes: int) -> float:  # bytes
    """Weights, gradients, moments and messages of one worker, from those of n simulated workers, who share one worker's
    gradients."""
    cfg = TrainConfig.model_validate(json.loads(train)).model_copy(update={"simulate": n})
    model = make_model(cfg, classes)
    shared = 2 * sum(4 * p.numel() for p in model.parameters() if p.requires_grad)
    needed = memory_needed(model, cfg)
    return needed if cfg.strategy == "allreduce" and cfg.sync_every == 1 else (needed - shared) / n + shared / 2


def _sooner_at_times(best: Arm, times: dict[str, list[float | None]]) -> str:
    "The arm that was sooner than the recommended one, but not in every run, in a sentence; empty if there is none."
    bound = typical(times[best.name]) / WORTH
    sooner = {name: [t for t in mine if t is not None and t <= bound] for name, mine in times.items() if None in mine}
    name = max(sooner, key=lambda name: (len(sooner[name]), -min(sooner[name], default=0)), default=None)
    if not (name and sooner[name]):
        return ""
    return (
        f" {name} was {typical(times[best.name]) / np.mean(sooner[name]):.2g} times sooner in {len(sooner[name])} of "
        f"{len(times[name])} runs, and did not get there in all: train for more epochs, or lower --target."
    )


def _recommendation(base: Arm, best: Arm, times: dict[str, list[float | None]]) -> str:
    "The answer in a sentence or two."
    at_times = _sooner_at_times(best, times)
    if best is base:
        first = min(times, key=lambda name: typical(times[name]))
        if (gain := typical(times[base.name]) / typical(times[first])) > WORTH:
            return (
                f"Stay with All-Reduce: {first} reaches the target {gain:.2g} times sooner in the mean of "
                f"{len(times[first])} seeds, which may be chance; more seeds would tell.{at_times}"
            )
        return (
            f"Stay with All-Reduce: no other arm reaches the target {100 * (WORTH - 1):.0f} % "
            f"sooner{' in every run' * bool(at_times)}.{at_times}"
        )
    gain = typical(times[base.name]) / typical(times[best.name])
    gains = _gains(base, best)
    family = (
        "Stay with All-Reduce, but compress or thin out what it sends"
        if best.rule["strategy"] == "allreduce"
        else "Leave All-Reduce"
    )
    sooner = (
        f"It reaches the target {gain:.2g} times sooner than All-Reduce"
        if math.isfinite(gain)
        else "All-Reduce did not reach the target in every run"
    )
    if not gains:
        return (
            f"{family}: choose {best.name}. {sooner}; it shares no seed with All-Reduce, so their final top-1 is not "
            f"compared.{at_times}"
        )
    few = "" if len(gains) >= FEWEST else f", of {len(gains)} seed{'s' * (len(gains) != 1)}: too few for an interval"
    return (
        f"{family}: choose {best.name}. {sooner}, and ends at {format_interval(gains, 1)} points of top-1 from "
        f"it{few}.{at_times}"
    )


def _turns(found: list[tuple[float, Arm]]) -> str:
    "Bandwidths at which another arm would be recommended."
    if len(found) == 1:
        return f"From 1 Mbit/s to 400 Gbit/s between nodes the recommendation is the same: {found[0][1].name}."
    spans = [
        f"from {speed_in_words(low)} {'on' if high is None else 'to ' + speed_in_words(high)} {arm.name}"
        for (low, arm), high in zip(found[1:], [speed for speed, _ in found[2:]] + [None])
    ]
    return f"Below {speed_in_words(found[1][0])} between nodes choose {found[0][1].name}, {', '.join(spans)}."


def _at_edge(runs: list[Run], arms: list[Arm]) -> str:
    "A warning of learning rates beyond which nothing was tried; empty if there are none."
    tried = {arm.name: {run.rule["lr"] for run in runs if run.rule | {"lr": 0} == arm.rule | {"lr": 0}} for arm in arms}
    said = [
        f"{', '.join(names)} {'does' if len(names) == 1 else 'do'} best at the {word} learning rate that was tried"
        for word, end in (("highest", max), ("lowest", min))
        if (names := [arm.name for arm in arms if len(tried[arm.name]) > 1 and arm.rule["lr"] == end(tried[arm.name])])
    ]
    return f"{'; '.join(said)}: rates beyond may do better, and turn the answer." if said else ""


def _of_rates(runs: list[Run], arms: list[Arm]) -> list[str]:
    "How learning rates were chosen, and which did not count; nothing where there was no choice."
    tried, methods, said = by_learning_rate(runs), at_best(runs), []
    if any(len(rates) > 1 for rates in tried.values()):
        chose, favoured = _left_out(methods), [method.name for method, _ in methods if method.favoured]
        how = (
            f" with seeds {listed([str(seed) for seed in sorted(chose)])}, which are left out here"
            if chose
            else ", chosen with the runs that judge it, which flatters every arm a little"
        )
        best = (
            f"{listed(favoured)} {'have' if len(favoured) > 1 else 'has'} the best of those that were run with "
            "other seeds, which favours what gossip is compared with." * bool(chose and favoured)
        )
        said.append(
            " ".join(
                filter(
                    None,
                    [
                        f"Of several learning rates an arm has the one that ends highest{how}.",
                        best,
                        _at_edge(runs, arms),
                    ],
                )
            )
        )
    counted = [
        rates_run_with(top1_by_rate(rates), _chose(method)) if _chose(method) else [rate]
        for rates, (method, rate) in zip(tried.values(), methods)
    ]
    if part := sorted({rate for rates, some in zip(tried.values(), counted) for rate in rates if rate not in some}):
        said.append(
            "A learning rate counts if it was run with all the seeds that choose, which "
            f"{', '.join(f'{rate:g}' for rate in part)} {'were' if len(part) > 1 else 'was'} not in every arm: "
            "train what is missing."
        )
    return said


def _assumed(runs: list[Run], arms: list[Arm], clocks: dict[str, Clock]) -> list[str]:
    "Assumptions behind an answer."
    clock = next(iter(clocks.values()))
    started = f"{duration(clock.startup)} of start-up and " * (clock.startup > 0)
    said = [
        f"Included {'are' if started else 'is'} {started}{duration(clock.scoring)} for each validation, by the "
        "time of forward passes; loading images is taken to keep up."
    ]
    if guessed := [name for name, clock in clocks.items() if not clock.measured]:
        everywhere = "of all arms" if len(guessed) == len(clocks) else f"of {', '.join(guessed)}"
        said.append(
            f"Seconds a step {everywhere} are predicted, and coding and mixing are taken to cost nothing: in an "
            f"emulated network nine of ten such predictions were off by less than {100 * ERROR:.0f} %. Most were "
            f"too low: in the median by {', '.join(f'{100 * low:.0f} % ({name})' for name, low in LOW.items())}."
        )
    said += _of_rates(runs, arms)
    if not any(run.rule["strategy"] == "allreduce" and run.rule["wire"] != "fp32" for run in runs):
        said.append(
            "No compressed All-Reduce is among the runs, so what compression wins is credited to gossip; train "
            "one with --set train.wire=int2 or lowrank to tell them apart."
        )
    if any(run.setting.simulated for run in runs):
        said.append("Accuracy is that of simulated workers, whose mathematics is that of real ones.")
    return said


def _sharper(arms: list[Arm], best: Arm, clocks: dict[str, Clock], times: dict[str, list[float | None]]) -> str:
    "The measurement that would narrow the answer most."
    mean, half = interval([t for t in times[best.name] if t is not None])
    rivals = [
        arm.name
        for arm in arms
        if arm is not best
        and typical(times[arm.name]) < (1 + ERROR) * mean
        and not (clocks[arm.name].measured and clocks[best.name].measured)
    ]
    if rivals:
        return (
            f"{', '.join(rivals)} {'is' if len(rivals) == 1 else 'are'} so near that the error of a predicted step "
            "may turn the answer: bench the cluster itself first, with rscd bench cluster."
        )
    if np.isnan(half):
        return (
            f"Most would be learnt from more seeds: {best.name} has {len(times[best.name])}, and an interval needs "
            f"{FEWEST}."
        )
    if clocks[best.name].measured or half / mean > 0.1:
        return (
            f"Most would be learnt from more seeds of {best.name}: its time to target is known to ± "
            f"{100 * half / mean:.0f} %."
        )
    return "Most would be learnt from a bench on the cluster itself: rscd bench cluster"


def _spread(wanted: list[float], least: float) -> list[float]:
    "Heights for labels, in the order of the wanted ones, at least so far apart."
    heights, last = {}, -math.inf
    for k in sorted(range(len(wanted)), key=wanted.__getitem__):
        heights[k] = last = max(wanted[k], last + least)
    return [heights[k] for k in range(len(wanted))]


def draw_answer(
    answer: Answer,  # by `advise`
    here_is: str = "this cluster",  # at its bandwidth
) -> _Picture:
    "Time to target against the bandwidth between nodes, a line an arm; dots were measured."
    curves = answer.curves.loc[:, np.isfinite(answer.curves.iloc[-1])]
    colours = colours_of({arm.name: arm.rule["strategy"] for arm in answer.arms})
    fig = _Picture(figsize=(9, 4.8), layout="constrained")
    ax = fig.add_subplot()
    here = answer.machines.between.bandwidth * 8 / 1e6
    for name in curves:
        ax.plot(curves.index, curves[name], color=colours[name], lw=2.6 if name == answer.arm.name else 1.4)
        if name in answer.points:
            ax.plot(here, answer.points[name], "o", color=colours[name], ms=6)
    ax.set(
        xscale="log",
        yscale="log",
        xlabel="bandwidth between nodes (Mbit/s)",
        ylabel="time to target (s)",
        xlim=(SPEEDS[0], SPEEDS[-1]),
    )
    if here_is:
        ax.axvline(here, color="0.4", lw=1, ls="--")
    ax.annotate(
        here_is,
        (here, 1),
        (3, -3),
        xycoords=("data", "axes fraction"),
        textcoords="offset points",
        va="top",
        fontsize=8,
        color="0.3",
    )
    _label_left(ax, curves, colours)

    def to_rho(mbit: Any) -> Any:  # its own inverse
        return answer.rho * here / np.maximum(mbit, 1e-9)

    ax.secondary_xaxis("top", functions=(to_rho, to_rho)).set_xlabel(
        r"$\rho$: time of All-Reduce's bytes / time of computing"
    )
    ax.set_title(f"until a top-1 of {answer.target:.1f} %, {answer.machines.workers} workers", fontsize=10)
    ax.grid(alpha=0.3)
    return fig


def _label_left(ax: Axes, curves: pd.DataFrame, colours: dict[str, str]) -> None:
    "Each line's name at its slow end, where lines are far apart."
    low, high = np.log(ax.get_ylim())
    heights = _spread(list(np.log(curves.iloc[0])), 0.05 * (high - low))
    for name, height in zip(curves, heights):
        ax.annotate(
            name,
            (curves.index[0], curves[name].iloc[0]),
            (-8, np.exp(height)),
            xycoords="data",
            textcoords=("axes points", "data"),
            ha="right",
            va="center",
            fontsize=8,
            color=colours[name],
        )
    ax.yaxis.tick_right()
    ax.yaxis.set_label_position("right")


def advice_panel(
    runs: str | Path = "runs",  # folder with finished runs
) -> widgets.VBox:  # its `controls` has the widgets by name; raises UserError without runs
    "A panel to see which arm to choose on clusters of any speed."
    of_workers: dict[int, list[Run]] = {}
    for run in load_runs(runs):
        of_workers.setdefault(run.setting.workers, []).append(run)
    most = len(largest_setting([run for group in of_workers.values() for run in group]))
    first = next(n for n, group in of_workers.items() if len(largest_setting(group)) == most)
    slider = {
        "continuous_update": False,
        "layout": widgets.Layout(width="440px"),
        "style": {"description_width": "130px"},
    }
    c = SimpleNamespace(
        workers=widgets.Dropdown(
            options=sorted(of_workers),
            value=first,
            description="workers",
            **{k: v for k, v in slider.items() if k != "continuous_update"},
        ),
        compute=widgets.FloatLogSlider(0.05, min=-3, max=1, step=0.05, description="computing (s)", **slider),
        bandwidth=widgets.FloatLogSlider(
            1000, min=0, max=5.6, step=0.05, description="Mbit/s", readout_format=".0f", **slider
        ),
        latency=widgets.FloatLogSlider(
            30e-6, min=-6, max=-1, step=0.1, description="latency (s)", readout_format=".1e", **slider
        ),
        target=widgets.FloatSlider(0.95, min=0.5, max=1.0, step=0.01, description="target (share)", **slider),
        said=widgets.HTML(),
        picture=_picture(950),
    )

    def draw(_: object = None) -> None:
        try:
            machines = Machines(c.compute.value, c.workers.value, 1, Link(c.latency.value, c.bandwidth.value * 1e6 / 8))
            answer = advise(of_workers[c.workers.value], machines, c.target.value)
            fig = draw_answer(answer)
            _show(c.picture, c.said, fig, " ".join(answer.sentences[:2]))
        except UserError as e:
            _show(c.picture, c.said, None, str(e))

    for knob in (c.workers, c.compute, c.bandwidth, c.latency, c.target):
        knob.observe(draw, "value")
    draw()
    rows = [
        widgets.HBox(row, layout=widgets.Layout(flex_flow="row wrap"))
        for row in ((c.workers, c.target), (c.compute, c.bandwidth), (c.latency,))
    ]
    panel = widgets.VBox([*rows, c.said, c.picture])
    cast(Any, panel).controls = c
    return panel


BENCHED = {  # what a record must hold
    "bench-cluster": (
        "model",
        "crop",
        "batch",
        "nodes",
        "per_node",
        "backend",
        "compute",
        "fits",
        "links",
        "methods",
        "rows",
    ),
    "bench-network": ("model", "crop", "batch", "workers", "methods", "rows"),
}
PASTED = (
    "strategy",
    "topology",
    "wire",
    "wire_rank",
    "sync_every",
    "order",
    "rounds_per_step",
    "full_sync_steps",
    "bucket_mb",
    "fragments",
    "overlap",
    "outer_lr",
    "outer_momentum",
    "optimizer",
    "second_moment",
    "first_moment",
    "fix_bn",
    "logit_adjustment",
    "norm",
    "sync_epochs",
    "lr",
)


def settings_of(
    arm: Arm,  # the recommended one
) -> list[str]:  # such as 'strategy = "gossip"'
    "Lines for the [train] half of a configuration: what tells the arm from the defaults."
    defaults = TrainConfig(name="x").model_dump(mode="json")
    return [
        f"{key} = {json.dumps(arm.rule[key])}"
        for key in PASTED
        if key in ("strategy", "lr") or arm.rule[key] != defaults[key]
    ]


def save_answer(
    answer: Answer,  # by `advise`
    folder: Path,  # for answer.md, answer.png and train.toml
) -> str:  # a line for the user
    "Write the answer, its picture, and the training half of the recommended arm's configuration."
    write_atomic(folder / "answer.png", draw_answer(answer)._repr_png_())
    write_atomic(folder / "answer.md", answer_text(answer) + "\n\n![Time to target](answer.png)\n")
    write_atomic(file := folder / "train.toml", training_half(answer.arm))
    return (
        f"the answer is in {folder / 'answer.md'}, the picture in {folder / 'answer.png'}; to train with real "
        f"workers: rscd train --data DATA.toml --train {quote(str(file))}"
    )


def training_half(
    arm: Arm,  # the recommended one
) -> str:  # TOML
    "The settings of the arm's runs, for real workers: without simulation and seed."
    used = {
        key: value
        for key, value in arm.runs[0].record["config"]["train"].items()
        if key in TrainConfig.model_fields and key not in ("simulate", "seed", "wandb", "workers_per_node")
    }
    said = {key: used[key] for key in ("name", "model", "strategy", "optimizer", "lr")}  # even where it is the default
    return f"# {arm.name}, as rscd advise recommends it, with the settings of its runs\n" + tomli_w.dumps(
        said | TrainConfig.model_validate(used).model_dump(mode="json", exclude_none=True, exclude_defaults=True)
    )


def answer_text(
    answer: Answer,  # by `advise`
) -> str:
    "The answer in Markdown: recommendation, table, settings to paste, what was assumed."
    m = answer.machines
    where = (
        f"{m.nodes} nodes with {m.per_node} worker{'s' * (m.per_node > 1)}, "
        f"{speed_in_words(m.between.bandwidth * 8 / 1e6)} and {1e6 * m.between.latency:.3g} us between them, "
        f"{1000 * m.compute:.3g} ms of computing a step; rho = {answer.rho:.2g}"
    )
    head = [
        f"**{answer.sentences[0]}**",
        f"Runs: {answer.setting}.",
        f"Cluster: {where}.",
        f"Target: a top-1 of {answer.target:.1f} %.",
    ]
    paste = "\n".join(["```toml", *settings_of(answer.arm), "```"])
    return "\n\n".join(
        [
            *head,
            answer.table.to_markdown(index=False, disable_numparse=True),
            "For the training half of the configuration:",
            paste,
            *answer.sentences[1:],
        ]
    )


def trained_seconds(
    run: Run,  # of real workers
    top1: float,  # percent
) -> float | None:  # None: never
    "Seconds of training until the validation top-1 first reaches a target, between two scorings by interpolation."
    return _reached(run, "train_seconds", top1)


def confirmation(
    simulated: list[Run],  # of one setting
    bench: dict,  # of `rscd bench network`, at the speeds of the real runs
    real: list[Run],  # of some of the same arms, each in an emulated network
    target: float,  # as for `target_of`
) -> pd.DataFrame:  # a row per network and arm, by measured time; raises UserError
    """Seconds of training to the target as steps times a bench's seconds a step, beside those that real runs with the
    same seeds took."""
    arms = arms_of(simulated)
    top1, rows = target_of(arms, target), []
    for network in sorted({run.setting.network for run in real}, key=mbit_of):
        machines, benched = network_machines(bench, parse_rate(network or "unlimited"))
        clocks = {arm.name: replace(clock_of(arm, machines, benched), scoring=0.0) for arm in arms}
        best = recommended(arms, [typical(seconds_to(arm, clocks[arm.name], top1)) for arm in arms], top1).name
        mine = {
            arm.name: {
                run.seed: run for run in real if run.setting.network == network and in_words(run.rule) == arm.name
            }
            for arm in arms
        }
        there = [(arm, mine[arm.name]) for arm in arms if mine[arm.name]]
        rows += sorted(
            (
                _held(arm, of_seed, clocks[arm.name], top1) | {"network": network, "recommended": arm.name == best}
                for arm, of_seed in there
            ),
            key=itemgetter("measured"),
        )
    return pd.DataFrame(rows)


def _held(arm: Arm, real: dict[int, Run], clock: Clock, top1: float) -> dict:
    "Seconds to the target by product and by clock, over the seeds that were both simulated and trained for real."
    twins = Arm(arm.name, [run for run in arm.runs if run.seed in real])
    return {
        "arm": arm.name,
        "product": typical(seconds_to(twins, clock, top1)),
        "measured": typical([trained_seconds(real[run.seed], top1) for run in twins.runs]),
        "seeds": len(twins.runs),
    }


def confirmation_table(
    found: pd.DataFrame,  # by `confirmation`
) -> pd.DataFrame:  # ready to print
    "The rows with units, the recommended arm marked."
    fastest = found.groupby("network")["measured"].transform("min")
    return pd.DataFrame(
        {
            "network": [rate_name(mbit_of(network)) for network in found["network"]],
            "arm": found["arm"] + found["recommended"].map({True: " (recommended)", False: ""}),
            "steps x a step's time (s)": found["product"].map(_or_not),
            "measured (s)": found["measured"].map(_or_not),
            "over the fastest": [
                f"{over:.0%}" if over < 1 else f"{1 + over:.1f} times it" if math.isfinite(over) else "-"
                for over in found["measured"] / fastest - 1
            ],
            "seeds": found["seeds"],
        }
    )


def _or_not(seconds: float) -> str:
    return f"{seconds:.0f}" if math.isfinite(seconds) else "not reached"


def confirmation_sentence(
    found: pd.DataFrame,  # by `confirmation`
) -> str:
    "The distance of the recommended arms from the fastest."
    fastest = found.groupby("network")["measured"].transform("min")
    chosen = found[found["recommended"]]
    behind = (chosen["measured"] / fastest[chosen.index] - 1).map("{:.0%}".format)
    each = [
        f"{rate_name(mbit_of(network))} {arm} ({part} over the fastest)"
        for network, arm, part in zip(chosen["network"], chosen["arm"], behind)
    ]
    seeds = int(
        found[found["recommended"] | (found["measured"] == fastest)]["seeds"].min()
    )  # a slower arm's do not matter here
    few = f" ({seeds} seed{'s' * (seeds > 1)})" * (seeds < FEWEST)
    return (
        f"Of the arms that were trained for real{few}, the recommended one took, at {', at '.join(each)}; a product "
        f"is off by {_off(found):.0%} in the median."
    )


def _off(found: pd.DataFrame) -> float:
    "Median share by which a product misses the measured time, over arms that reached the target."
    there = found[np.isfinite(found["product"]) & np.isfinite(found["measured"])]
    return float((there["product"] / there["measured"] - 1).abs().median())


def benched_settings(
    runs: list[Run],  # of any settings
    benches: list[dict],  # of `rscd bench network`, without company
) -> list[tuple[list[Run], dict]]:  # runs of one setting, with the bench that timed the fewest others
    "The settings of simulated workers, scored on the way, all of whose arms some bench has timed."
    found = []
    for s, group in settings([run for run in runs if run.setting.simulated]).items():
        arms = {in_words(run.rule) for run in group}

        trained = (own_name(s.model), s.crop, s.workers, s.batch)
        same = [
            b for b in benches if (own_name(b["model"]), b["crop"], b["workers"], b["batch"] * b["workers"]) == trained
        ]
        fits = [b for b in same if arms <= {method_words(method) for method in b["methods"].values()}]
        on_the_way = all(
            sum(m["kind"] == "epoch" for m in run.metrics) > 1 for run in group
        )  # a score at the end says nothing of when
        if fits and on_the_way and "All-Reduce" in arms and len(arms) > 1:
            found.append((group, min(fits, key=lambda b: len(b["methods"]))))  # it was made for them
    return found


def answers_at(
    runs: list[Run],  # of one setting
    bench: dict,  # of `rscd bench network`
    target: float,  # as for `target_of`
) -> dict[float, Answer]:  # by speed in Mbit/s, the slowest first; inf: no limit
    "The answer at each speed of a bench; scoring included, without start-up."
    speeds = sorted({math.inf if row["mbit"] is None else float(row["mbit"]) for row in bench["rows"]})
    return {mbit: advise(runs, *_at(bench, mbit, target)) for mbit in speeds}


def _at(bench: dict, mbit: float, target: float) -> tuple[Machines, float, dict[tuple, float]]:
    machines, benched = network_machines(bench, None if math.isinf(mbit) else mbit)
    return machines, target, benched


def answers_table(
    answers: dict[float, Answer],  # by `answers_at`
) -> pd.DataFrame:  # a row per arm, a column per speed, ready to print
    "Time to the target at every speed; the recommended arm is in bold."
    first = next(iter(answers.values()))

    def mark(answer: Answer) -> list[str]:
        return [
            f"**{text}**" if name == answer.arm.name else text
            for name, text in zip(answer.table["arm"], answer.table["time to target"])
        ]

    columns = {f"{rate_name(mbit)} (rho {answer.rho:.2g})": mark(answer) for mbit, answer in answers.items()}
    return pd.DataFrame(
        {"arm": first.table["arm"], "MB a step": first.table["MB a step"], "top-1 (%)": first.table["final top-1 (%)"]}
        | columns
    )


def answers_sentence(
    answers: dict[float, Answer],  # by `answers_at`
) -> str:
    "The recommended arm of every speed, and those at which All-Reduce is nearly as fast."
    first = next(iter(answers.values()))
    near = [
        rate_name(mbit)
        for mbit, answer in answers.items()
        if answer.arm is not answer.arms[0]
        and answer.points.get(answer.arms[0].name, math.inf) <= NEAR * answer.points.get(answer.arm.name, 0)
    ]
    will_do = f" At {' and '.join(near)} All-Reduce takes at most {NEAR:g} times as long, and will do." * bool(near)
    return (
        f"Until a top-1 of {first.target:.0f} %, choose, at "
        f"{', at '.join(f'{rate_name(mbit)} {answer.arm.name}' for mbit, answer in answers.items())}.{will_do}"
    )


def draw_answers(
    answers: dict[float, Answer],  # by `answers_at`
) -> Figure:
    """Time to target against bandwidth as the cost model continues the fastest speed, where a method's own work shows;
    dots were measured, at every speed."""
    *others, fastest = answers.values()
    fig = draw_answer(fastest, "")
    ax = fig.axes[0]
    colours = colours_of({a.name: a.rule["strategy"] for a in fastest.arms})
    for answer in others:
        for name, seconds in answer.points.items():
            ax.plot(answer.machines.between.bandwidth * 8 / 1e6, seconds, "o", color=colours[name], ms=6)
    return fig


@cache
def _shapes(train: str, classes: int) -> list[torch.Size]:
    "Of the parameters of a model, whose settings come as JSON."
    model = make_model(TrainConfig.model_validate_json(train), classes)
    return [p.shape for p in model.parameters() if p.requires_grad]


def whole_message(
    arm: Arm,  # its wire
) -> float:  # bytes
    "Size of a message with the whole model."
    record, rule = arm.runs[0].record, arm.rule
    if rule["strategy"] == "allreduce" and rule["wire"] == "lowrank":
        shapes = _shapes(json.dumps(record["config"]["train"]), len(record["data"]["classes"]))
        return powersgd_bytes(shapes, rule["wire_rank"])
    if known := message_bytes(rule, record["parameters"]):
        return known
    if "bytes_sent" not in record:
        raise UserError(f"{record['run']} does not say how many bytes were sent; train it again, or remove the run.")
    workers, full = record["world_size"], min(rule["full_sync_steps"], record["steps"])  # steps with whole gradients
    sent = record["bytes_sent"] - full * ring_factor(workers) * 4 * record["parameters"]
    per_node = record.get("workers_per_node") or workers
    return message_from(rule, sent / max(1, record["steps"] - full), workers, per_node)
