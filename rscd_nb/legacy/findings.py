"""What a set of runs says, in a few figures and a few sentences."""

import math
from collections import Counter
from collections.abc import Sequence
from functools import cache
from textwrap import fill
from typing import cast

import matplotlib.pyplot as plt
import numpy as np
import pandas as pd
from matplotlib import font_manager
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from rscd_nb.analysis.number_format import brief, listed, plain
from rscd_nb.analysis.runs import Run, Setting, machine_of, settings, sharing_a_machine
from rscd_nb.analysis.statistics import FEWEST, best_learning_rate, interval, shared_seeds
from rscd_nb.benchmarks.bench import had_company, method_words
from rscd_nb.benchmarks.netbench import step_ratio
from rscd_nb.benchmarks.netbench import step_seconds as measured_step_seconds
from rscd_nb.core import parse_rate, rate_name
from rscd_nb.data.rscd import CLASSES, surface
from rscd_nb.legacy.runs import (
    HARDWARE,
    by_arm,
    by_learning_rate,
    epoch_to,
    epochs_frame,
    excluded_words,
    format_interval,
    gains,
    mbit_of,
    paired,
    points,
    seconds_to,
    targets,
    time_to_accuracy,
    with_times,
)
from rscd_nb.methods import colours_of, in_words, words_of

__all__ = [
    "REMEDIES", "PLAIN", "CLEAR", "SOURCES", "arm_styles", "curves_caption", "draw_curves", "most_seeds", "mean_of",
    "draw_finals", "timed_alike", "headline_runs", "claimable", "bench_of", "at_bench_times", "draw_headline",
    "names_in_figure", "all_rscd", "by_attribute", "most_confused", "by_class", "draw_confusion", "astray_sentence",
    "alpha_of", "families", "alpha_name", "remedy_of", "split_pairs", "split_gains", "beside_allreduce", "skew_table",
    "draw_skew", "by_arm_of_splits", "skew_sentence", "skew_top5", "skew_gap", "remedy_table", "heading_of",
    "scope_sentence", "headline_table", "rho_ratios", "speed_sentence", "source_table", "source_sentence",
    "wire_sentence", "accuracy_table", "generated", "of_few_photographs", "limits", "findings",
]  # fmt: skip

_MARKERS = "osD^vPX*"


def arm_styles(
    runs: list[Run],  # of one setting
) -> dict[str, dict]:  # colour and marker of every arm, for matplotlib's plot
    "Colour and marker of each arm."
    arms = by_arm(runs)
    colours = colours_of({arm: group[0].rule["strategy"] for arm, group in arms.items()})
    return {arm: {"color": colours[arm], "marker": _MARKERS[k % len(_MARKERS)]} for k, arm in enumerate(arms)}


def _line(ax: Axes, frame: pd.DataFrame, x: str, y: str, style: dict, label: str) -> pd.DataFrame:
    "An arm's mean over its seeds at every scored epoch, in the band of their range; the means."
    means = frame.groupby("epoch").agg(x=(x, "mean"), y=(y, "mean"), low=(y, "min"), high=(y, "max"))
    ax.fill_between(means["x"], means["low"], means["high"], color=style["color"], alpha=0.2, lw=0)
    ax.plot(means["x"], means["y"], ms=4, lw=1.5, label=label, **style)
    return means


def _panels(
    runs: list[Run], shared: Sequence[Run]
) -> list[tuple[str, str, str, pd.DataFrame]]:  # column and name of x, column of y, rows
    "Parts of a figure of curves for which there are numbers."
    frame = epochs_frame(runs)
    frame["gigabytes"] = frame.get("bytes_sent", pd.Series(np.nan, frame.index)) / 1e9
    timed = frame[~frame["run"].isin({r.record["run"] for r in runs if r.untimed or r in shared})]
    panels = [
        ("epoch", "epoch", "top1", frame),
        ("train_seconds", "training time (s)", "top1", timed),
        ("gigabytes", "sent by a worker (GB)", "top1", frame.dropna(subset="gigabytes")),
        ("epoch", "epoch", "consensus", frame),
    ]
    return [panel for panel in panels if len(panel[3])]


def curves_caption(
    runs: list[Run],  # as for `draw_curves`
    shared: Sequence[Run] = (),  # as for `draw_curves`
) -> str:
    "The parts that the figure has, and what a line is."
    named = {"epoch": "epochs", "train_seconds": "training time", "gigabytes": "bytes"}
    over = [named[x] for x, _, y, _ in _panels(runs, shared) if y == "top1"]
    arms = {arm: {r.record["run"] for r in some} for arm, some in by_arm(runs).items()}
    untimed = [
        arm
        for arm, some in arms.items()
        for x, _, _, rows in _panels(runs, shared)
        if x == "train_seconds" and not some & set(rows["run"])
    ]
    return (
        f"Validation top-1 over {', '.join(over[:-1])}{' and ' * (len(over) > 1)}{over[-1]}, and consensus "
        f"distance, on {plain(runs[0].setting.data)}: {mean_of(runs)}."
        + f" Over time without {', '.join(untimed)}, which had company."
        * bool(untimed)
    )


def draw_curves(
    runs: list[Run],  # of one setting
    shared: Sequence[Run] = (),  # runs that had company, which have no curve over time
) -> Figure:
    """Top-1 over epochs and, where they are known, over training time and over what a worker has sent; the distance
    between workers."""
    panels, styles = _panels(runs, shared), arm_styles(runs)
    fig, axes = plt.subplots(
        math.ceil(len(panels) / 2),
        2,
        figsize=(8.6, 3.1 * math.ceil(len(panels) / 2) + 0.4),
        layout="constrained",
        squeeze=False,
    )
    for ax, (x, name, y, rows) in zip(axes.flat, panels):
        for arm, style in styles.items():
            _line(ax, rows[rows["arm"] == arm], x, y, style, arm)
        ax.set(xlabel=name, ylabel={"top1": "validation top-1 (%)", "consensus": "consensus distance"}[y])
        ax.set_ylim(0, 10 * math.ceil(rows["top1"].max() / 10) if y == "top1" else None)
        ax.xaxis.get_major_locator().set_params(integer=x == "epoch")
        if x != "epoch" and _spread(rows, x) > 3:
            _log_axis(ax, rows[x])
        ax.grid(alpha=0.3)
    arms, longest = axes.flat[0].get_legend_handles_labels(), max(map(len, styles))
    for ax in axes.flat[len(panels) :]:  # at most one: there are always curves over epochs, and of the distance
        ax.axis("off")
    if len(panels) < axes.size and longest < 40:
        ax.legend(*arms, loc="center", fontsize=9)
    else:
        fig.legend(
            *arms, loc="outside lower center", ncols=max(1, min(4, len(styles), 110 // (longest + 8))), fontsize=9
        )
    return fig


def most_seeds(
    runs: list[Run],  # of any settings
) -> int:
    "Seeds of the arm that has most of them."
    return max(len({run.seed for run in arm}) for group in settings(runs).values() for arm in by_arm(group).values())


def mean_of(
    runs: list[Run],  # of one setting
) -> str:  # for a caption
    "The meaning of a curve and its band."
    most, fewest = most_seeds(runs), min(len({r.seed for r in some}) for some in by_arm(runs).values())
    return (
        f"mean of {f'{fewest} to ' * (fewest < most)}{most} seeds, and their range"
        if most > 1
        else "one seed of each arm"
    )


def _log_axis(ax: Axes, values: pd.Series) -> None:
    "A logarithmic x axis with ticks that one can read."
    ax.set_xscale("log")
    ax.set_xlabel(f"{ax.get_xlabel()}, logarithmic")
    ticks = [m * 10.0**k for k in range(-4, 7) for m in (1, 2, 5) if values.min() <= m * 10.0**k <= 1.3 * values.max()]
    ticks = ticks[:: math.ceil(len(ticks) / 7)]
    ax.set_xticks(ticks, [f"{t:,.6g}" for t in ticks])
    ax.minorticks_off()


def _spread(rows: pd.DataFrame, x: str) -> float:
    "By how much the arms differ in what they need in all."
    ends = rows.groupby("run")[x].max()
    return ends.max() / ends.min() if ends.min() > 0 else 1.0


def draw_finals(
    runs: list[Run],  # of one setting
) -> Figure:
    "Top-1 of every arm at the end, a dot for each run; a line joins runs with the same seed, a bar is an arm's mean."
    frame, arms = epochs_frame(runs), list(by_arm(runs))
    fig, ax = plt.subplots(figsize=(2.4 + 1.5 * len(arms), 3.2), layout="constrained")
    last = frame.sort_values("epoch").groupby(["arm", "seed"])["top1"].last()
    for seed in frame["seed"].unique():
        there = [k for k, arm in enumerate(arms) if (arm, seed) in last]  # a line goes past an arm that lacks the seed
        ax.plot(there, [last[arms[k], seed] for k in there], color="0.6", lw=0.8, zorder=1)
    for k, (arm, style) in enumerate(arm_styles(runs).items()):
        ax.plot([k] * len(last[arm]), last[arm], ls="none", ms=5, **style)
        ax.hlines(last[arm].mean(), k - 0.2, k + 0.2, color="black", lw=2)
    ax.set(xticks=range(len(arms)), ylabel="validation top-1 (%)", xlim=(-0.6, len(arms) - 0.4))
    ax.set_xticklabels([f"{arm}\nn = {len(last[arm])}" for arm in arms])
    ax.grid(alpha=0.3, axis="y")
    return fig


def timed_alike(
    runs: list[Run],  # of one setting
    shared: list[Run],  # runs that had company
) -> bool:
    "True if the runs' own times can be compared: three seeds or more, all on one machine, and each run alone on it."
    alike = len({machine_of(run) for run in runs}) == 1 and most_seeds(runs) >= FEWEST
    return alike and not any(run.untimed or run in shared for run in runs)


def headline_runs(
    runs: list[Run],  # of any settings
) -> list[Run]:  # of one setting; those in an emulated network, if there are any
    """The setting for the front page: All-Reduce and others with comparable times, if there are such, then most
    strategies, then most runs."""
    shared = sharing_a_machine(runs)

    def value(group: list[Run]) -> tuple:
        strategies = {run.rule["strategy"] for run in group}
        return {"allreduce"} < strategies and timed_alike(group, shared), len(strategies), len(group)

    return max(settings([run for run in runs if run.record.get("network")] or runs).values(), key=value)


def claimable(
    benches: dict[str, dict],  # as `load_benches` gives
) -> list[dict]:
    "The network benches that claims may rest on: without company, late workers or added latency."
    return [
        b
        for b in benches.values()
        if b.get("kind") == "bench-network" and not (b["straggle"] or b.get("latency") or had_company(b))
    ]


def bench_of(
    runs: list[Run],  # of one setting
    benches: dict[str, dict],  # as `load_benches` gives
) -> dict | None:  # the one that timed most methods
    "The claimable bench that timed steps such as those of the runs."
    s = runs[0].setting
    if not s.network:
        return None

    def same(b: dict) -> bool:
        return (b["model"], b["crop"], b["workers"], b["batch"] * b["workers"]) == (s.model, s.crop, s.workers, s.batch)

    fits = [b for b in claimable(benches) if same(b) and any(row["mbit"] == parse_rate(s.network) for row in b["rows"])]
    return max(fits, key=lambda b: len(b["methods"]), default=None)


def at_bench_times(
    runs: list[Run],  # of one setting
    bench: dict,  # as `bench_of` gives
    mbit: float | None = None,  # another speed of the bench, inf: no limit; None: the one of the runs
) -> list[Run]:  # of the methods that the bench timed
    "Runs whose training time is their steps times the bench's seconds a step."
    seconds = measured_step_seconds(bench, mbit or mbit_of(runs[0].setting.network))
    return [_retimed(run, seconds) for run in runs if in_words(run.rule) in seconds]


def _retimed(run: Run, seconds: dict[str, float]) -> Run:
    "A run with other times."
    rule, steps = run.rule, run.record["steps"]
    late = rule["strategy"] == "allreduce" and (rule["sync_every"] > 1 or rule["wire"] == "lowrank")
    first = round(rule["sync_epochs"] * run.steps_per_epoch) if late else 0

    def until(step: int) -> float:
        return min(step, first) * seconds["All-Reduce"] + max(0, step - first) * seconds[in_words(rule)]

    metrics = [m | {"train_seconds": until(m["step"])} for m in run.metrics if m["kind"] == "epoch"]
    return Run(
        run.record | dict.fromkeys(HARDWARE) | {"times": run.record["times"] | {"train_seconds": until(steps)}}, metrics
    )


def draw_headline(
    runs: list[Run],  # of one setting
    marks: list[int] | None = None,  # targets to draw, percent; None: those of the table
) -> Figure:
    "Top-1 over training time, the arms named at their ends, and the targets."
    frame, styles = epochs_frame(runs), arm_styles(runs)
    fig, ax = plt.subplots(figsize=(8, 3.6), layout="constrained")
    shown = {
        arm: style
        for arm, style in styles.items()
        if frame[frame["arm"] == arm]["seed"].nunique() > 1 or len(runs) == len(styles)
    }
    means = {
        arm: _line(ax, frame[frame["arm"] == arm], "train_seconds", "top1", style, arm) for arm, style in shown.items()
    }
    high = min(106, 1.7 * frame["top1"].max())  # room for the names
    ax.set(xlabel="training time (s)", ylabel="validation top-1 (%)", ylim=(0, high))
    if _spread(frame, "train_seconds") > 3:
        _log_axis(ax, frame["train_seconds"])
    latest = frame["train_seconds"].max()
    is_log = ax.get_xscale() == "log"
    ax.set_xlim(None if is_log else 0, (1.9 if is_log else 1.15) * latest)
    for top1 in targets(runs) if marks is None else marks:
        ax.axhline(top1, color="0.4", lw=0.8, ls="--", zorder=0)
        ax.annotate(
            f"target {top1} %", (0.01, top1), xycoords=("axes fraction", "data"), fontsize=8, color="0.4", va="bottom"
        )
    ax.grid(alpha=0.3)
    to_axes, level, limit = (
        (lambda x: ax.transAxes.inverted().transform(ax.transData.transform((x, 0)))[0]),
        0,
        math.inf,
    )
    for arm, mean in sorted(
        means.items(), key=lambda row: -row[1]["x"].iloc[-1]
    ):  # from the right; a name that would reach the next one stands above it
        end = mean["x"].iloc[-1], mean["y"].iloc[-1]
        last = frame[frame["arm"] == arm].sort_values("epoch").groupby("seed")["train_seconds"].last()
        ax.hlines(end[1], last.min(), last.max(), color=styles[arm]["color"], lw=4, alpha=0.35)  # the range of times
        level = level + 1 if to_axes(end[0]) + 0.011 * len(arm) > limit else 0
        limit = to_axes(end[0])
        ax.annotate(
            arm,
            end,
            (end[0], high * (90 + 5.5 * level) / 106),
            color=styles[arm]["color"],
            fontsize=9,
            ha="left",
            arrowprops={
                "arrowstyle": "-",
                "color": styles[arm]["color"],
                "lw": 0.6,
                "shrinkA": 0,
                "shrinkB": 3,
                "relpos": (0, 0),
            },
        )
    return fig


def _fonts() -> list[str]:
    "Matplotlib's own font, then those installed here that know many scripts."
    known = {font.name for font in font_manager.fontManager.ttflist}
    wide = (
        "Noto Sans",
        "Noto Sans CJK SC",
        "Noto Sans CJK JP",
        "Source Han Sans SC",
        "WenQuanYi Zen Hei",
        "Droid Sans Fallback",
        "Microsoft YaHei",
        "PingFang SC",
        "Arial Unicode MS",
    )
    return ["DejaVu Sans", *(name for name in wide if name in known)]


@cache
def _letters(font: str) -> frozenset[int]:
    "The characters that a font has."
    return frozenset(font_manager.get_font(font_manager.findfont(font)).get_charmap())


def names_in_figure(
    names: list[str],  # of the classes shown
    most: int = 28,  # letters that there is room for
) -> tuple[list[str], str]:  # labels, and what the caption must add: empty, or ". Class 1 is ..., class 2 is ..."
    "Names as a figure can show them."
    letters = frozenset().union(*map(_letters, _fonts()))
    labels, said = [], []
    for k, name in enumerate(names, 1):
        if letters.issuperset(map(ord, name)):
            labels.append((name if len(name) <= most else name[: most - 1] + "…").replace("$", r"\$"))
        else:
            labels.append(f"class {k}")
            said.append(f"class {k} is {plain(name)}")
    return labels, f". {'; '.join(said)[:1].upper()}{'; '.join(said)[1:]}" if said else ""


def all_rscd(
    classes: Sequence[str],  # of a record
) -> bool:
    "True if all classes are RSCD's, whose names describe a road."
    return set(classes) <= set(CLASSES)


def by_attribute(
    confusion: np.ndarray,  # (classes, classes), true by predicted, images
    classes: list[str],  # RSCD's names
    attribute: str,  # friction, material or unevenness
) -> pd.DataFrame:  # true by predicted values of the attribute, images
    "A confusion matrix of one attribute."
    values = [getattr(surface(name), attribute) or "none" for name in classes]
    order = list(dict.fromkeys(v for v in values if v != "none")) + ["none"] * ("none" in values)
    at = np.array([[v == w for w in order] for v in values], dtype=int)
    return pd.DataFrame(at.T @ np.asarray(confusion) @ at, order, order)


def most_confused(
    confusion: np.ndarray,  # (classes, classes), true by predicted, images
    most: int = 12,  # classes
) -> list[int]:  # class numbers in their order; all, if there are no more
    "The classes between which most images go astray."
    counts, astray = np.asarray(confusion), Counter()
    for a, b in zip(*(k.tolist() for k in np.nonzero(counts))):
        if a != b:
            astray[min(a, b), max(a, b)] += counts[a, b]
    order = (k for pair, _ in astray.most_common() for k in pair)
    return sorted(list(dict.fromkeys([*order, *range(len(counts))]))[:most])


def by_class(
    confusion: np.ndarray,  # (classes, classes), true by predicted, images
    shown: list[int],  # classes to show
) -> np.ndarray:  # (shown, shown + 1): true by predicted, images; the last column is for the other classes, if any
    "A part of a confusion matrix."
    rows = np.asarray(confusion)[shown]
    return rows[:, shown] if len(shown) == rows.shape[1] else np.c_[rows[:, shown], rows.sum(1) - rows[:, shown].sum(1)]


def _heat(ax: Axes, counts: np.ndarray, rows: list[str], columns: list[str]) -> None:
    "A confusion matrix in percent of its rows; a row without an image stays empty."
    sums = counts.sum(axis=1, keepdims=True)
    percent = np.where(sums > 0, 100 * counts / np.maximum(sums, 1), np.nan)
    ax.imshow(percent, vmin=0, vmax=100, cmap="cividis", aspect="auto")
    for (i, j), value in np.ndenumerate(percent):
        if not np.isnan(value):
            ax.text(
                j, i, f"{value:.0f}", ha="center", va="center", fontsize=8, color="white" if value < 60 else "black"
            )
    ax.set_xticks(range(len(columns)), columns, fontsize=8)
    ax.set_yticks(range(len(rows)), rows, fontsize=8)


def _of_roads(arms: dict[str, np.ndarray], classes: list[str]) -> tuple[Figure, str]:
    "Confusion of friction, material and unevenness."
    attributes = [
        a for a in ("friction", "material", "unevenness") if len({getattr(surface(c), a) for c in classes}) > 1
    ]
    widths = [len(by_attribute(np.zeros((len(classes),) * 2), classes, a)) for a in attributes]
    fig, axes = plt.subplots(
        len(arms),
        len(attributes),
        figsize=(2.6 + 0.52 * sum(widths), 0.9 + 2.4 * len(arms)),
        width_ratios=widths,
        squeeze=False,
    )
    for k, ((arm, total), row) in enumerate(zip(arms.items(), axes)):
        for ax, attribute in zip(row, attributes):
            counts = by_attribute(total, classes, attribute)
            labels = [v.replace("_", "\n") for v in counts]
            _heat(ax, counts.values, labels, labels)
            ax.set(
                xlabel=f"predicted {attribute}" if k == len(arms) - 1 else None,
                ylabel=f"{fill(arm, 30)}\n\ntrue {attribute}" if ax is row[0] else f"true {attribute}",
            )
    fig.set_layout_engine("constrained")  # not before: seaborn draws the figure for every heat map
    return fig, f": {' and '.join(', '.join(attributes).rsplit(', ', 1))} of the road"


def _of_classes(arms: dict[str, np.ndarray], classes: list[str]) -> tuple[Figure, str]:
    "Confusion of classes; where they are many, of those that are confused most."
    shown = most_confused(np.sum(list(arms.values()), axis=0))
    with plt.rc_context({"font.family": _fonts()}):
        labels, said = names_in_figure([classes[k] for k in shown])
        side, room = 0.46 * len(shown) + 0.5, 0.09 * max(map(len, labels))
        fig, axes = plt.subplots(
            len(arms),
            1,
            figsize=(1.6 + room + 1.2 * side, 0.6 + room + (0.3 + 0.8 * side) * len(arms)),
            sharex=True,
            squeeze=False,
        )
        for (arm, total), ax in zip(arms.items(), axes[:, 0]):
            counts = by_class(total, shown)
            _heat(ax, counts, labels, labels + ["other"] * (counts.shape[1] - len(shown)))
            ax.set(xlabel="predicted" if ax is axes[-1, 0] else None, ylabel=f"{fill(arm, 30)}\n\ntrue class")
            ax.tick_params(axis="x", rotation=90 if max(map(len, labels)) > 5 else 0)
        fig.set_layout_engine("constrained")  # not before: seaborn draws the figure for every heat map
        fig.draw_without_rendering()  # the fonts are chosen here
    few = (
        f': the {len(shown)} of {len(classes)} classes between which most images go astray; "other": all the rest'
        if len(shown) < len(classes)
        else ""
    )
    return fig, few + said


def draw_confusion(
    runs: list[Run],  # of one setting, with confusion matrices
    most: int = 3,  # arms
) -> tuple[Figure, str]:  # and its caption
    """For some arms, all seeds together: what is taken for what. Attributes of the road if all classes are RSCD's, else
    classes."""
    arms = {
        arm: np.sum([r.record["confusion"] for r in group], axis=0) for arm, group in list(by_arm(runs).items())[:most]
    }
    data = runs[0].record["data"]
    fig, what = (_of_roads if all_rscd(data["classes"]) else _of_classes)(arms, data["classes"])
    return (
        fig,
        f"What is taken for what on {plain(data['name'])}, in percent of the images of a "
        f"row{', all seeds together' * (most_seeds(runs) > 1)}{what}.",
    )


def astray_sentence(
    runs: list[Run],  # of one setting, with confusion matrices
) -> str:  # empty if no image went astray
    "The two classes between which All-Reduce, or the first arm, is wrong most often."
    arm, group = next(iter(by_arm(runs).items()))
    counts = np.sum([r.record["confusion"] for r in group], axis=0)
    off = np.where(np.eye(len(counts), dtype=bool), 0, counts)
    a, b = np.unravel_index(off.argmax(), off.shape)
    names = [plain(runs[0].record["data"]["classes"][k]) for k in (a, b)]
    return (
        f"With {arm}, most images go astray from {names[0]} to {names[1]}: "
        f"{brief(100 * off[a, b] / counts[a].sum())} % of that class."
        if off.any()
        else ""
    )


def alpha_of(
    run: Run,  # with any split
) -> float | None:  # inf for an even split; None for a split that is not of this kind
    "The concentration of the Dirichlet split: the smaller, the more skewed."
    data = run.record["config"]["data"]
    return {"iid": math.inf, "dirichlet": float(data["alpha"])}.get(data["partition"])


def _known_alpha(run: Run) -> float:
    "Alpha of a run in a family, which always has one."
    return cast(float, alpha_of(run))


def families(
    runs: list[Run],  # of any settings
) -> list[list[Run]]:  # of at least two splits each
    """Runs that share everything but the Dirichlet split, each arm at the best rate that was tried at the most skewed
    one. What gossip is held against has the rate that is best with the very runs that judge."""
    groups: dict[tuple, list[Run]] = {}
    for run in runs:
        if alpha_of(run) is not None:
            groups.setdefault(run.setting._replace(split="", partition_seed=0), []).append(run)
    found = [_at_best_rates(group) for group in groups.values()]
    return [group for group in found if len({(alpha_of(r), r.setting.partition_seed) for r in group}) > 1]


def _at_best_rates(group: list[Run]) -> list[Run]:
    """Without runs at other rates, and without the pairs of split and seed that chose them; an arm that was not skewed
    may have any rate that others have there."""
    least, arms, at = (
        min(map(_known_alpha, group)),
        by_learning_rate(group),
        lambda run: (run.setting.partition_seed, run.seed),
    )
    tried = {
        arm: {
            rate: top1
            for rate, runs in rates.items()
            if (top1 := {at(r): r.record["final"]["top1"] for r in runs if alpha_of(r) == least})
        }
        for arm, rates in arms.items()
    }
    strategy = {arm: next(iter(rates.values()))[0].rule["strategy"] for arm, rates in arms.items()}
    tuned = {arm: pairs for arm, rates in tried.items() if (pairs := shared_seeds(rates))}
    chose = frozenset().union(
        *([pairs for arm, pairs in tuned.items() if strategy[arm] == "allreduce"] or tuned.values())
    )
    if chose >= {at(run) for run in group if alpha_of(run) == least}:
        chose = frozenset()  # no others are there to compare
    skewed, kept = {rate for rates in tried.values() for rate in rates}, set()
    for arm, rates in arms.items():
        if all(math.isinf(_known_alpha(run)) for runs in rates.values() for run in runs):
            continue  # an arm of the even split alone tells nothing of skew
        best = {best_learning_rate(tried[arm], chose, is_reference=strategy[arm] != "gossip")} if tried[arm] else skewed
        kept |= {
            id(r) for rate in best & set(rates) for r in rates[rate] if not (alpha_of(r) == least and at(r) in chose)
        }
    return [run for run in group if id(run) in kept]


def alpha_name(
    alpha: float,  # as `alpha_of` gives
) -> str:
    "As figures and tables spell it."
    return "∞ (IID)" if math.isinf(alpha) else f"{alpha:g}"


def _points(values: list[float]) -> str:
    "A paired difference for a table; of few seeds, their number alone."
    if not values:
        return "-"
    if len(values) < FEWEST:
        return f"- ({len(values)} seed{'s' * (len(values) != 1)})"
    return points(*interval(values))


REMEDIES = {"norm": "batch", "fix_bn": None, "logit_adjustment": 0.0}  # against skew, with the values that mean none
PLAIN = tuple(REMEDIES.values())


def remedy_of(
    run: Run,  # of any arm
) -> tuple:  # to compare
    "Settings of an arm against skew, which All-Reduce can have as well."
    return tuple(run.rule.get(key, none) for key, none in REMEDIES.items())


def split_pairs(
    bases: list[Run],  # of one arm
    members: list[Run],  # of another
) -> list[tuple[Run, Run]]:  # by split, then by seed
    "Runs of two arms that share skew, split and seed."

    def key(r: Run) -> tuple:
        return (alpha_of(r), r.setting.partition_seed, r.seed)

    of = {key(r): r for r in bases}
    return [(of[key(r)], r) for r in sorted(members, key=key) if key(r) in of]


def _of_splits(runs: list[Run], values: list[float]) -> list[float]:
    "A value of each run as independent ones: the means of the splits where there are three or more, else as they are."
    splits: dict[int, list[float]] = {}
    for run, value in zip(runs, values):
        splits.setdefault(run.setting.partition_seed, []).append(value)
    return [float(np.mean(some)) for some in splits.values()] if len(splits) >= FEWEST else values


def split_gains(
    pairs: list[tuple[Run, Run]],  # as `split_pairs` gives
) -> list[float]:  # points of top-1, ready for an interval
    """Differences of pairs: a split's mean where there are three splits or more, since seeds of a split share it; else
    one for each pair."""
    return _of_splits([b for _, b in pairs], gains(pairs))


def beside_allreduce(
    family: list[Run],  # as `families` gives
    members: list[Run],  # of one arm
    remedy: tuple | None = None,  # of All-Reduce; None: the arm's own
) -> list[tuple[Run, Run]]:
    "An arm's runs beside those of All-Reduce under the same split and seed, with the same remedy or another."
    wanted = remedy_of(members[0]) if remedy is None else remedy
    return split_pairs([r for r in family if words_of(r.rule)[0] == "All-Reduce" and remedy_of(r) == wanted], members)


def skew_table(
    family: list[Run],  # as `families` gives
) -> pd.DataFrame:  # a row per skew and arm, ready to print
    """Accuracy of every arm at every skew, and the paired differences to All-Reduce, plain and with the arm's own
    remedy."""
    rows = []
    for alpha in sorted({_known_alpha(r) for r in family}, reverse=True):
        for arm, members in by_arm_of_splits(family, alpha).items():
            own, is_base = remedy_of(members[0]), words_of(members[0].rule)[0] == "All-Reduce"
            rows.append(
                {
                    "alpha": alpha_name(alpha),
                    "arm": arm,
                    "runs": len(members),
                    "splits": len({r.setting.partition_seed for r in members}),
                    "top-1 (%)": format_interval(_of_splits(members, [r.record["final"]["top1"] for r in members])),
                    "to All-Reduce (points)": "-"
                    if is_base and own == PLAIN
                    else _points(split_gains(beside_allreduce(family, members, PLAIN))),
                    "to All-Reduce with the same remedy": "-"
                    if is_base or own == PLAIN
                    else _points(split_gains(beside_allreduce(family, members))),
                    **(
                        {"top-5 (%)": format_interval([r.record["final"]["top5"] for r in members])}
                        if members[0].top5_tells
                        else {}
                    ),
                    "consensus distance": f"{np.mean([r.record['final']['consensus'] for r in members]):.1e}",
                }
            )
    table = pd.DataFrame(rows)
    return (
        table
        if any(remedy_of(r) != PLAIN for r in family)
        else table.drop(columns="to All-Reduce with the same remedy")
    )


def draw_skew(
    family: list[Run],  # as `families` gives
) -> Figure:
    "Top-1 and consensus distance of every arm, a row each: a dot is a run, a bar a mean; the darker, the more skewed."
    import seaborn as sns

    arms, alphas = by_arm_of_splits(family), sorted({_known_alpha(r) for r in family}, reverse=True)
    fig, axes = plt.subplots(
        1,
        2,
        figsize=(8.6 + 0.08 * max(0, max(map(len, arms)) - 45), 1.5 + 0.3 * len(arms)),
        sharey=True,
        layout="constrained",
    )
    shown = (
        lambda r: r.record["final"]["top1"],
        lambda r: np.mean([m["consensus"] for m in r.metrics if m["kind"] == "epoch"]),
    )
    colours = sns.color_palette("flare", len(alphas))
    for ax, value in zip(axes, shown):
        for y, members in enumerate(arms.values()):
            for k, (alpha, colour) in enumerate(zip(alphas, colours)):
                dots, at = (
                    [value(r) for r in members if alpha_of(r) == alpha],
                    y + 0.5 * ((k + 0.5) / len(alphas) - 0.5),
                )
                ax.plot(dots, [at] * len(dots), ls="none", marker="o", ms=4, alpha=0.6, color=colour)
                if dots:
                    ax.plot(
                        np.mean(dots),
                        at,
                        ls="none",
                        marker="|",
                        ms=11,
                        mew=2.5,
                        color=colour,
                        label=f"alpha {alpha_name(alpha)}",
                    )
        ax.grid(alpha=0.3)
    axes[0].set_yticks(range(len(arms)), list(arms), fontsize=8)
    axes[0].set_ylim(len(arms) - 0.4, -0.6)
    axes[0].set(xlabel="validation top-1 (%)", xlim=(0, 100))
    axes[1].set(xlabel="mean consensus distance", xlim=(0, None))
    axes[1].locator_params(axis="x", nbins=4)
    handles = dict(reversed(list(zip(*axes[0].get_legend_handles_labels()[::-1]))))
    fig.legend(
        [handles[f"alpha {alpha_name(a)}"] for a in alphas],
        [f"alpha {alpha_name(a)}" for a in alphas],
        loc="outside upper center",
        ncols=len(alphas),
        fontsize=8,
        frameon=False,
    )
    return fig


def by_arm_of_splits(
    family: list[Run],  # as `families` gives
    alpha: float | None = None,  # of one skew; None: all
) -> dict[str, list[Run]]:  # of all splits
    "Runs of a family by arm."
    arms: dict[str, list[Run]] = {}
    for group in settings([r for r in family if alpha in (None, alpha_of(r))]).values():
        for arm, members in by_arm(group, family).items():
            arms.setdefault(arm, []).extend(members)
    return dict(sorted(arms.items(), key=lambda kv: (words_of(kv[1][0].rule)[0] != "All-Reduce", kv[0].lower())))


def skew_sentence(
    family: list[Run],  # as `families` gives
) -> str:
    """The cost of the most skewed split to All-Reduce and the best decentralized arm, and what the best remedy gives
    back."""
    least = min(map(_known_alpha, family))
    arms = by_arm_of_splits(family)
    tops = _ends_of_splits(arms, (math.inf, least), "top1")
    bare = [
        arm
        for arm, members in arms.items()
        if remedy_of(members[0]) == PLAIN and {(arm, math.inf), (arm, least)} <= set(tops)
    ]
    alone = [arm for arm in bare if words_of(arms[arm][0].rule)[0] != "All-Reduce"]
    said, ends = [], []  # the runs of each end

    def of(arm: str, alpha: float) -> list[Run]:
        return [r for r in arms[arm] if alpha_of(r) == alpha]

    for arm in [arm for arm in bare if arm == "All-Reduce"] + sorted(alone, key=lambda arm: -tops[arm, math.inf])[:1]:
        helped = [
            other
            for other, members in arms.items()
            if other != arm and _same_but_remedy(members[0], arms[arm][0]) and (other, least) in tops
        ]
        best = max(helped, key=lambda other: tops[other, least], default=arm)
        ends += [of(arm, math.inf), of(arm, least), of(best, least)]
        back = (
            f" ({tops[best, least]:.0f} with {best.removeprefix(arm).strip()})"
            if tops[best, least] > tops[arm, least]
            else ""
        )
        ends_at = [round(tops[arm, alpha]) for alpha in (math.inf, least)]
        said.append(f"{arm} {'falls' if ends_at[1] < ends_at[0] else 'goes'} from {ends_at[0]} to {ends_at[1]} %{back}")
    runs, splits = (
        min(map(len, ends), default=0),
        min((len({r.setting.partition_seed for r in end}) for end in ends if alpha_of(end[0]) == least), default=0),
    )
    rest = (
        f"{splits} splits, at least {runs} run{'s' * (runs > 1)} of each arm"
        if splits > 1
        else f"one split, {'at least ' * (runs > 1)}{runs} seed{'s' * (runs > 1)}"
    )
    return (
        f"With {family[0].setting.workers} workers, from an even split to Dirichlet({least:g}), top-1 of "
        f"{' and that of '.join(said)}; {rest}."
        if said
        else ""
    )


def _ends_of_splits(
    arms: dict[str, list[Run]], alphas: tuple[float, ...], metric: str
) -> dict[tuple[str, float], float]:
    "Mean of a metric at the end by arm and alpha, where there are runs."
    found = {
        (arm, alpha): [r for r in members if alpha_of(r) == alpha] for arm, members in arms.items() for alpha in alphas
    }
    return {
        key: float(np.mean(_of_splits(some, [r.record["final"][metric] for r in some])))
        for key, some in found.items()
        if some
    }


def skew_top5(
    family: list[Run],  # as `families` gives
    arm: str,  # in words, such as decent-dp
) -> dict[float, float]:  # alpha -> top-5 in %, mean over splits; the even split first
    "Top-5 at the end of an arm at every split that it was trained on: what published studies of skew print."
    alphas = tuple(sorted(set(map(_known_alpha, family)), reverse=True))
    return {
        alpha: top5
        for (_, alpha), top5 in _ends_of_splits({arm: by_arm_of_splits(family).get(arm, [])}, alphas, "top5").items()
    }


def _same_but_remedy(a: Run, b: Run, more: tuple[str, ...] = ()) -> bool:
    "True if two arms differ in their remedy alone, or in `more` as well, each at a rate of its own."

    def rest(run: Run) -> dict:
        return {k: v for k, v in run.rule.items() if k not in (*REMEDIES, "lr", *more)}

    return rest(a) == rest(b)


def skew_gap(
    family: list[Run],  # as `families` gives
) -> str:  # empty with fewer than FEWEST pairs
    """The best decentralized arm, the same without remedies, and decent-dp at the most skewed split, against All-Reduce
    with the same remedy."""
    least = min(map(_known_alpha, family))
    found = {
        arm: beside_allreduce(family, members)
        for arm, members in by_arm_of_splits(family, least).items()
        if members[0].rule["strategy"] != "allreduce"
    }
    found = {arm: pairs for arm, pairs in found.items() if len(pairs) >= FEWEST}
    best = max(found, key=lambda arm: np.mean([b.record["final"]["top1"] for _, b in found[arm]]), default=None)

    def named(arm: str) -> str:
        return f", the best of {len(found)}, which flatters it," * (arm == best and len(found) > 1)

    if not best:
        return ""
    told = [
        f"{arm}{named(arm)} {_by_split(pairs)}"
        for arm, pairs in found.items()
        if arm in (best, "decent-dp") or _bare_twin(pairs[0][1], found[best][0][1])
    ]
    return (
        f"With {family[0].setting.workers} workers, under Dirichlet({least:g}), against All-Reduce with the same "
        f"split, seed and remedy: {'; '.join(told)}."
    )


def _bare_twin(run: Run, best: Run) -> bool:
    "True if an arm is another without remedies and shared moment."
    return (
        remedy_of(run) == PLAIN
        and run.rule.get("second_moment", "local") == "local"
        and _same_but_remedy(run, best, ("first_moment", "second_moment"))
    )


def _by_split(pairs: list[tuple[Run, Run]]) -> str:
    "A difference with its interval, what both ended at, and the rates."
    splits = {b.setting.partition_seed for _, b in pairs}
    base, own = (_of_splits(list(some), [run.record["final"]["top1"] for run in some]) for some in zip(*pairs))
    rates = dict.fromkeys(f"{run.rule['lr']:g}" for run in pairs[0])
    return (
        f"{points(*interval(split_gains(pairs)))} points ({np.mean(base):.1f} to {np.mean(own):.1f} %, "
        f"rate{'s' * (len(rates) > 1)} {' and '.join(rates)}; {len(pairs)} "
        f"pairs{f' of {len(splits)} splits' * (len(splits) > 1)})"
    )


def remedy_table(
    family: list[Run],  # as `families` gives
) -> pd.DataFrame:  # a row per arm with a remedy, ready to print; empty without one
    """Points that a remedy gives to the same arm without any, at the most skewed split; the shared second moment counts
    as one."""
    least, rows = min(map(_known_alpha, family)), []
    arms = by_arm_of_splits(family, least)
    bare = {
        arm: members
        for arm, members in arms.items()
        if remedy_of(members[0]) == PLAIN and members[0].rule.get("second_moment", "local") == "local"
    }
    for arm, members in arms.items():
        own = next(
            (
                name
                for name, some in bare.items()
                if name != arm and _same_but_remedy(some[0], members[0], ("first_moment", "second_moment"))
            ),
            None,
        )
        if own is not None and (pairs := split_pairs(bare[own], members)):
            rows.append(
                {
                    "arm": own,
                    "with": arm.removeprefix(own).strip(),
                    "top-1 (%)": format_interval(
                        _of_splits([b for _, b in pairs], [b.record["final"]["top1"] for _, b in pairs])
                    ),
                    "to the same without (points)": _points(split_gains(pairs)),
                }
            )
    return pd.DataFrame(rows)


def _briefly(setting: Setting) -> str:
    "A setting in few words; the report's sections have them all."
    s = setting
    data = plain(s.data) + (f" (recipe {s.recipe})" if s.recipe is not None else "")
    return (
        f"{s.model} on {data}, {s.split}, {s.workers} {'simulated ' * s.simulated}workers, {s.epochs} "
        f"epoch{'s' * (s.epochs > 1)}" + (f", network of {rate_name(mbit_of(s.network))}" if s.network else "")
    )


def heading_of(
    setting: Setting,  # as `Run.setting`
) -> str:  # such as "resnet18 on synthetic, IID, 8 epochs, 100 Mbit/s"
    "A setting as a heading."
    s = setting
    network = f", {rate_name(mbit_of(s.network))}" if s.network else ""
    return f"{s.model} on {plain(s.data)}, {s.split}, {s.epochs} epoch{'s' * (s.epochs > 1)}{network}"


def scope_sentence(
    setting: Setting,  # of the headline
    bench: dict | None,  # that its times are from
    seeds: int,  # of the arm that has most
) -> str:
    "Model, images and network that the headline was measured on, and what its intervals are."
    s = setting
    images = f"{s.images[0]} {'generated ' * (s.recipe is not None)}images of {len(s.classes)} classes"
    cores = f" with {bench['cpus']} cores" if bench and bench.get("cpus") else ""
    times = " Times are computed: steps times a step's seconds in one bench." if bench else ""
    return (
        f"Measured: {s.model} at {s.crop} pixels on {images}, {s.epochs} epochs, {s.workers} workers"
        + (f" on one machine{cores}, in an emulated network of {rate_name(mbit_of(s.network))}" if s.network else "")
        + f".{times}"
        + (
            " After ± and in brackets: 95 % intervals over seeds."
            if seeds >= FEWEST
            else f" {'One seed' if seeds == 1 else 'Two seeds'} of an arm: nothing is claimed about differences."
        )
    )


def headline_table(
    runs: list[Run],  # of one setting
    bench: dict | None = None,  # as `bench_of` gives
) -> pd.DataFrame:  # a row per arm with two seeds or more, ready to print
    "Each arm beside All-Reduce: a step's time, the time to each target, and what it ends with."
    ratios = rho_ratios(bench, mbit_of(runs[0].setting.network)) if bench else {}
    times = time_to_accuracy(runs).set_index("arm").to_dict("index") if len(time_to_accuracy(runs)) else {}
    rows = []
    for arm, pairs, base in paired(runs):
        if len(pairs) < 2:
            continue
        reached = [seconds_to(b, top1) for top1 in targets(runs)[-1:] for a, b in pairs if not (a.untimed or b.untimed)]
        rows.append(
            (
                arm != base,
                sum(map(math.isnan, reached)),
                np.nanmean(reached) if any(r == r for r in reached) else 0,
                {
                    "arm": arm,
                    **({"a step's time (computing = 1)": f"{ratios[arm]:.1f}"} if arm in ratios else {}),
                    **times.get(arm, {}),
                    "top-1 at the end (%)": format_interval([b.record["final"]["top1"] for _, b in pairs], 1),
                    f"against {base} (points)": "-" if arm == base else _points(gains(pairs)),
                    "seeds": len(pairs),
                },
            )
        )
    return pd.DataFrame([row for *_, row in sorted(rows, key=lambda row: row[:3])])


def rho_ratios(
    bench: dict,  # by `bench_network`
    mbit: float,  # speed of the network
) -> dict[str, float]:  # by method in words
    "A step's time as a multiple of computing alone."
    return {words: step_ratio(bench, words, "compute only", mbit) for words in measured_step_seconds(bench, mbit)}


CLEAR = 1.05  # a smaller speed-up is within a bench's noise


def speed_sentence(
    runs: list[Run],  # of one setting, at the bench's times where there is a bench
    shared: list[Run],  # runs that had company, whose times say nothing
) -> str | None:  # None if no arm's runs can be compared
    "Which arm is good enough soonest, and by how much."
    timed = with_times(runs, shared)
    for top1 in reversed(targets(timed)):
        base = paired(timed)[0][2]
        logs = {
            arm: [math.log(seconds_to(a, top1) / seconds_to(b, top1)) for a, b in pairs]
            for arm, pairs, _ in paired(timed)
            if arm != base and len(pairs) >= FEWEST
        }
        full = {arm: interval(found) for arm, found in logs.items() if not any(map(math.isnan, found))}
        if not full:
            continue
        clear = {arm: mean for arm, (mean, half) in full.items() if mean > max(half, math.log(CLEAR))}
        network = runs[0].record.get("network")
        where = (
            "Without a limit on the network"
            if network == "unlimited"
            else f"At {rate_name(mbit_of(network))}"
            if network
            else "On these machines"
        )
        sums = [name for name in full if name != base and by_arm(timed)[name][0].rule["strategy"] == "allreduce"]
        busy = list(dict.fromkeys(in_words(run.rule) for run in runs if run in shared))
        company = f" Runs of {', '.join(busy)} shared the machine, so their times are not compared." if busy else ""
        if not clear:
            return f"**{where}, no arm was found to reach {top1} % top-1 sooner than {base}.**{company}"
        arm = max(clear, key=clear.__getitem__)
        missed = [
            f"{name} reaches it in {len(found) - sum(map(math.isnan, found))} of {len(found)} "
            f"runs{_later(timed, name, arm, top1)}{_aside(by_arm(timed)[name])}"
            for name, found in logs.items()
            if any(map(math.isnan, found))
        ]
        epochs = {
            epoch_to(run, top1) for name, pairs, _ in paired(timed) if name == arm for pair in pairs for run in pair
        }
        both = f", both in epoch {next(iter(epochs))} of {runs[0].setting.epochs}" * (len(epochs) == 1)
        rival = max((name for name in sums if name != arm), key=lambda name: full[name][0], default=None)
        beside = [f"{brief(math.exp(clear[arm] - full[rival][0]))} times sooner than {rival}"] if rival else []
        aside = f" ({'; '.join([*beside, *missed])})" if beside or missed else ""
        return (
            f"**{where}, {arm} reaches {top1} % top-1 {brief(math.exp(clear[arm]))} times sooner than {base}**{both}"
            f"{aside}.{company}"
        )
    return None


def _later(runs: list[Run], arm: str, first: str, below: int) -> str:
    """How much later than the first arm one that misses a target reaches a lower one; empty if some run misses that,
    too."""
    arms = {name: {run.seed: run for run in some} for name, some in by_arm(runs).items()}
    for top1 in [target for target in reversed(targets(runs)) if target < below]:
        logs = [
            math.log(seconds_to(run, top1) / seconds_to(arms[first][seed], top1))
            for seed, run in arms[arm].items()
            if seed in arms[first]
        ]
        if logs and not any(map(math.isnan, logs)):
            return f", {top1} % {brief(math.exp(np.mean(logs)))} times later than {first}"
    return ""


def _aside(mine: list[Run]) -> str:
    "The end of an arm that misses a target, and its beginning where that was another method."
    rule = mine[0].rule
    begins = (
        rule["strategy"] == "allreduce"
        and (rule["wire"] == "lowrank" or rule["sync_every"] > 1)
        and rule["sync_epochs"] > 0
    )
    took = [
        m["train_seconds"]
        for r in mine
        for m in r.metrics
        if m["kind"] == "epoch" and m["epoch"] == rule["sync_epochs"] and not r.untimed
    ]
    plainly = (
        (
            ", and its first epoch is"
            if rule["sync_epochs"] == 1
            else f", and its first {rule['sync_epochs']:g} epochs are"
        )
        + " plain All-Reduce"
        + (f": {np.mean(took):.0f} s" if took else "")
    )
    return f", ends at {np.mean([r.record['final']['top1'] for r in mine]):.0f} %" + plainly * begins


SOURCES = (
    ("All-Reduce", "Gossip fp32"),
    ("Gossip fp32", "Gossip int2"),
    ("PowerSGD 4", "Gossip int2"),
)  # gossip, compression, and both against All-Reduce's own compression


def source_table(
    benches: list[dict],  # by `bench_network`, without company
) -> pd.DataFrame:  # a row per bench and limited speed, ready to print
    "Factors by which a step gets faster, one change at a time."
    rows = []
    for bench in benches:
        for mbit in sorted({row["mbit"] for row in bench["rows"] if row["mbit"]}, reverse=True):
            factors = {f"{slow} → {fast}": step_ratio(bench, slow, fast, mbit) for slow, fast in SOURCES}
            if not all(map(math.isnan, factors.values())):
                rows.append(
                    (
                        (bench["model"], -mbit),
                        {"network": f"{rate_name(mbit)}, {bench['model']} {bench['crop']} px"}
                        | {k: "not measured" if math.isnan(v) else brief(v) for k, v in factors.items()},
                    )
                )
    return pd.DataFrame([row for _, row in sorted(rows, key=lambda row: row[0])])


def source_sentence(
    bench: dict,  # by `bench_network`
    mbit: float,  # speed of the network
) -> str:  # empty if one of the methods was not measured
    "Gossip's part in the speed-up, compression's part, and what is left against compressed All-Reduce."
    gossip, wire, rival = (step_ratio(bench, slow, fast, mbit) for slow, fast in SOURCES)
    if any(map(math.isnan, (gossip, wire, rival))):
        return ""
    sent = {method_words(bench["methods"][row["method"]]): row["theory"] for row in bench["rows"]}
    return (
        f"A step of Gossip in full precision is {brief(gossip)} times faster than one of All-Reduce, and two-bit "
        f"messages make it {brief(wire)} times faster again. A step of Gossip int2 is {brief(rival)} times faster "
        f"than one of PowerSGD 4, though it sends {brief(sent['Gossip int2'] / sent['PowerSGD 4'])} times as much."
        + (
            f" With ATC it takes {brief(atc)} times as long."
            if not math.isnan(atc := step_ratio(bench, "Gossip int2 ATC", "Gossip int2", mbit))
            else ""
        )
    )


def wire_sentence(
    runs: list[Run],  # of one setting, at one learning rate
) -> str:  # empty without enough shared seeds
    "The cost of two-bit messages to Gossip in accuracy, seed by seed."
    arms = by_arm(runs)
    full = {run.seed: run for run in arms.get("Gossip fp32", [])}
    pairs = [(full[run.seed], run) for run in arms.get("Gossip int2", []) if run.seed in full]
    if len(pairs) < FEWEST:
        return ""
    mean, half = interval(gains(pairs))
    return (
        f"On common seeds, Gossip int2 minus Gossip fp32: {points(mean, half)} points ({len(pairs)} paired "
        f"seeds{excluded_words(gains(pairs))})"
    )


def accuracy_table(
    runs: list[Run],  # of any settings
) -> pd.DataFrame:  # a row per setting and decentralized arm, ready to print; empty where nothing can be compared
    "Accuracy that decentralized arms lose to All-Reduce with the same seeds, the skewed splits after the even one."
    rows = []
    for setting, group in settings(runs).items():
        for _, pairs, _ in paired(group):
            if (
                pairs and pairs[0][1].rule["strategy"] != "allreduce" and words_of(pairs[0][0].rule)[0] == "All-Reduce"
            ):  # and not compressed
                rows.append(
                    (
                        (setting.data, setting.recipe or 0, setting.model, -(alpha_of(group[0]) or 0)),
                        {
                            "trained": _briefly(setting),
                            "arm": in_words(pairs[0][1].rule),
                            "top-1 (%)": format_interval([b.record["final"]["top1"] for _, b in pairs], 1),
                            "All-Reduce (%)": format_interval([a.record["final"]["top1"] for a, _ in pairs], 1),
                            "against All-Reduce (points)": _points(gains(pairs)),
                            "seeds": len(pairs),
                        },
                    )
                )
    return pd.DataFrame([row for _, row in sorted(rows, key=lambda row: row[0])])


def generated(
    runs: list[Run],  # of any settings
) -> list[str]:  # names of data sets
    "The data sets that a program has painted."
    return sorted(
        {s.data for s in settings(runs) if s.recipe is not None or (s.data == "synthetic" and all_rscd(s.classes))}
    )  # records were kept before recipes were


def of_few_photographs(
    runs: list[Run],  # of any settings
) -> bool:
    "True if some runs are on `real_roads`, the small collection of photographs in RSCD's classes."
    return any(s.data == "real_roads" and len(s.classes) == 6 and all_rscd(s.classes) for s in settings(runs))


def limits(
    runs: list[Run],  # all that are reported
) -> str:
    "Limits of these runs."
    said = (
        []
        if any(r.record["device"] == "cuda" for r in runs)
        else ["nothing here was run on a GPU, and the workers of a run shared the processors of one machine"]
    )
    compared = [pairs for group in settings(runs).values() for arm, pairs, base in paired(group) if arm != base]
    if compared and max(map(len, compared)) < FEWEST:
        said.append(
            f"no two arms share {FEWEST} seeds, so a difference between them may be chance, and no interval is given"
        )
    if painted := generated(runs):
        names = listed([f"`{name}`" for name in painted])
        said.append(
            f"{names} {'is' if len(painted) == 1 else 'are'} generated by a program, so accuracy on "
            f"{'it' if len(painted) == 1 else 'them'} says nothing about real roads"
            + (" by itself" if len({s.data for s in settings(runs)}) > len(painted) else "")
        )
    if of_few_photographs(runs):
        said.append("`real_roads` is a few hundred photographs in 6 of RSCD's classes with approximate labels")
    if any(len(by_arm(group)) > 1 and len({r.rule["lr"] for r in group}) == 1 for group in settings(runs).values()):
        said.append("unless said otherwise, arms that are compared had one learning rate, which may suit some better")
    if untimed := ["beside other work"] * any(r.untimed for r in runs if not r.setting.simulated) + [
        "of simulated workers"
    ] * any(r.setting.simulated for r in runs):
        said.append(f"runs {' and '.join(untimed)} have no times")
    return (
        "; ".join(said)[:1].upper() + "; ".join(said)[1:] if said else "No images but those for validation were scored"
    ) + "."


def findings(
    runs: list[Run],  # of the front page's setting
    benches: dict[str, dict],  # as `load_benches` gives
    shared: list[Run],  # runs that had company
) -> tuple[list[str], list[Run], dict | None]:  # sentences; the runs at their reported times; the bench of those
    "The answer in sentences: how much sooner, and where that comes from. Accuracy is its own section."
    if bench := None if timed_alike(runs, shared) else bench_of(runs, benches):
        runs, shared = at_bench_times(runs, bench), []
    speed = speed_sentence(runs, shared)
    runs = [
        Run(run.record | {"disturbed": True}, run.metrics) if run in shared else run for run in runs
    ]  # for the table and the figure as well
    source = source_sentence(bench, mbit_of(runs[0].setting.network)) if bench and speed else ""
    return [s for s in (speed, source) if s], runs, bench
