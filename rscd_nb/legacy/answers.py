"""What the records say to questions that no other notebook has a sentence for: margins, compression, bandwidth,
latency."""

import json
import math
import re
from collections.abc import Container

import matplotlib.pyplot as plt
import numpy as np
import pandas as pd
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullLocator

from rscd_nb.analysis.number_format import brief, listed
from rscd_nb.analysis.runs import Run, settings
from rscd_nb.analysis.statistics import FEWEST, interval, paired_differences
from rscd_nb.benchmarks.bench import METHODS, method_words
from rscd_nb.benchmarks.netbench import KINDS, NEAR, network_table, step_ratio
from rscd_nb.benchmarks.timeline import timeline_shares
from rscd_nb.core import rate_name
from rscd_nb.legacy.findings import at_bench_times, heading_of, speed_sentence
from rscd_nb.legacy.rates import at_best
from rscd_nb.legacy.runs import by_arm, format_interval, points, seconds_to, targets, time_to_accuracy
from rscd_nb.methods import colours_of, in_words, look_of, plot_order

__all__ = [
    "OF_THE_WIRE", "PLAIN", "verdicts", "margin_sentence", "wire_costs", "wire_name", "wire_costs_sentence",
    "wire_costs_table", "draw_wire_costs", "at_speed", "speeds_of", "bandwidth_sentences", "bandwidth_table",
    "whole_sentence", "draw_bandwidth", "latency_ratios", "latency_table", "latency_sentence", "draw_latency",
    "straggle_sentence", "rho_sentence", "won_by", "span_of", "choice_sentences", "waiting_sentence", "plain_sentences",
    "costs_table", "plain_table",
]  # fmt: skip


def verdicts(
    found: dict[str, list[float]],  # arm -> paired differences to what it is compared with, points of top-1
    margin: float,  # points
) -> tuple[list[str], list[str], list[str]]:  # less, more, open; only arms with enough seeds
    "The arms that lose less than the margin, those that lose more, and those of which it is open."
    bounds = {arm: interval(values) for arm, values in found.items() if len(values) >= FEWEST}
    less = [arm for arm, (mean, half) in bounds.items() if half - mean < margin]
    more = [arm for arm, (mean, half) in bounds.items() if -mean - half > margin]
    return less, more, [arm for arm in bounds if arm not in less + more]


def margin_sentence(
    found: dict[str, list[float]],  # as for `verdicts`
    margin: float,  # points
) -> str:  # empty without an arm with enough seeds
    "The outcome of `verdicts` in words."
    less, more, rest = verdicts(found, margin)
    said = [
        f"{listed(arms)} lose{'s' * (len(arms) == 1)} {word}" for arms, word in ((less, "less"), (more, "more")) if arms
    ]
    said += [f"of {listed(rest)} it is open"] if rest else []
    return f"Against a margin of {margin:g} point{'s' * (margin != 1)}: {'; '.join(said)}." if said else ""


OF_THE_WIRE = (
    "wire",
    "wire_rank",
    "bucket_mb",
    "sync_epochs",
    "lr",
)  # what may differ between a compressed method and the same in full precision


def wire_costs(
    runs: list[Run],  # of any settings
) -> list[dict]:  # setting, rule of the compressed arm, paired differences and top-1; only arms with a partner
    "Each compressed arm beside the same method in full precision."
    rows = []
    for setting, group in settings(runs).items():

        def rest(rule: dict) -> str:
            return json.dumps({k: v for k, v in rule.items() if k not in OF_THE_WIRE}, sort_keys=True)

        methods = [(method, rate, method.rates[rate][0].rule) for method, rate in at_best(group)]
        full = {rest(rule): (method, best) for method, best, rule in methods if rule["wire"] == "fp32"}
        for method, rate, rule in methods:
            if rule["wire"] == "fp32" or rest(rule) not in full:
                continue
            base, best = full[rest(rule)]
            if (same := best if len(method.rates) > 1 else rate) in base.rates:
                top1 = method.judged(rate)
                found = paired_differences(base.judged(same), top1)
                rows += [
                    {
                        "setting": setting,
                        "full": base.rates[same][0].rule,
                        "rule": rule,
                        "gains": list(found.values()),
                        "top1": [top1[seed] for seed in found],
                    }
                ] * bool(found)
    return sorted(rows, key=lambda row: (*plot_order(row["rule"]), in_words(row["rule"]), row["setting"].model))


def wire_name(
    row: dict,  # of `wire_costs`
) -> str:
    "A compressed arm and where it was trained, for a figure or a sentence."
    return f"{in_words(row['rule'])} ({heading_of(row['setting'])})"


def wire_costs_sentence(
    rows: list[dict],  # as `wire_costs` gives, each with enough seeds
    margin: float,  # points
) -> str:  # empty without rows
    "The cost of every wire, over the networks that were trained."
    means: dict[str, list[float]] = {}
    for row in sorted(rows, key=lambda row: row["rule"]["strategy"] == "allreduce"):
        means.setdefault(in_words(row["rule"]), []).append(float(np.mean(row["gains"])))
    spans = [
        f"{name} {' to '.join(dict.fromkeys(f'{end:+.1f}' for end in (min(some), max(some))))}"
        for name, some in means.items()
    ]
    less, more, rest = verdicts({wire_name(row): row["gains"] for row in rows}, margin)
    return (
        "In points of top-1 against the same method in full precision, the mean over seeds, from one network to "
        f"another: {listed(spans)}. Against a margin of {margin:g} point{'s' * (margin != 1)}, {len(less)} of "
        f"{len(rows)} comparisons lose less, {len(more)} more, and {len(rest)} are open."
        if rows
        else ""
    )


def wire_costs_table(
    rows: list[dict],  # as `wire_costs` gives
) -> pd.DataFrame:  # ready to print
    "The cost of every wire, with its seeds."

    def cell(values: list[float]) -> str:
        return (f"{np.mean(values):+.2f}" + f" ± {interval(values)[1]:.2f}") if len(values) >= FEWEST else "-"

    return pd.DataFrame(
        [
            {
                "compressed": in_words(row["rule"]),
                "in full precision": in_words(row["full"]),
                "trained": heading_of(row["setting"]),
                "top-1 (%)": format_interval(row["top1"], 1),
                "difference (points)": cell(row["gains"]),
                "seeds": len(row["gains"]),
            }
            for row in rows
        ]
    )


def draw_wire_costs(
    rows: list[dict],  # as `wire_costs` gives
    margin: float,  # points
) -> Figure:
    "Difference to full precision: a dot for each seed, the mean with its 95 % interval, and the margin."
    fig, ax = plt.subplots(figsize=(8, 1.2 + 0.42 * len(rows)), layout="constrained")
    for y, row in enumerate(rows):
        (mean, half), colour = interval(row["gains"]), look_of(row["rule"]["strategy"]).colours[0]
        ax.plot(row["gains"], [y] * len(row["gains"]), ls="none", marker="o", ms=3, color=colour, alpha=0.4)
        ax.errorbar(mean, y, xerr=0 if np.isnan(half) else half, fmt="D", ms=5, capsize=3, color=colour)
    ax.axvline(0, color="black", lw=1)
    ax.axvline(-margin, color="0.4", lw=1, ls="--")
    ax.annotate(
        f"margin {margin:g}",
        (-margin, -0.45),
        fontsize=8,
        color="0.4",
        ha="right",
        va="center",
        xytext=(-4, 0),
        textcoords="offset points",
    )
    ax.set_yticks(range(len(rows)), [wire_name(row).replace(" (", "\n(") for row in rows], fontsize=8)
    ax.set(ylim=(len(rows) - 0.5, -0.7), xlabel="points of top-1 against the same method in full precision")
    ax.grid(alpha=0.3)
    return fig


def at_speed(
    runs: list[Run],  # of one setting
    bench: dict,  # as `bench_of` gives
    mbit: float,  # one of the bench's speeds; inf: no limit
) -> list[Run]:  # of the methods that the bench timed
    "Runs with the times that they would have at another speed of the network."
    return [
        Run(run.record | {"network": "unlimited" if math.isinf(mbit) else f"{mbit:g}mbit"}, run.metrics)
        for run in at_bench_times(runs, bench, mbit)
    ]


def speeds_of(
    bench: dict,  # by `bench_network`
) -> dict[float, float]:  # asked -> measured, Mbit/s; inf: no limit; the fastest first
    "The speeds of a bench."
    table = network_table(bench)
    return dict(sorted(zip(table["mbit"], table["speed"]), reverse=True))


def bandwidth_sentences(
    runs: list[Run],  # of one setting
    bench: dict,  # as `bench_of` gives
) -> list[str]:
    "The first arm at each of a bench's speeds."
    said = [
        sentence.replace("**", "")
        for mbit in speeds_of(bench)
        if (sentence := speed_sentence(at_speed(runs, bench, mbit), []))
    ]
    return said[:1] + [
        re.sub(r" \([^()]* reaches it in [^()]*\)", "", sentence) for sentence in said[1:]
    ]  # who misses the target does so at any speed


def bandwidth_table(
    runs: list[Run],  # of one setting
    bench: dict,  # as `bench_of` gives
) -> pd.DataFrame:  # a row per arm, a column per speed, ready to print; empty where no target is reached
    "Seconds to the highest target at each speed, and how much sooner than All-Reduce that is."
    columns = {rate_name(mbit): time_to_accuracy(at_speed(runs, bench, mbit)) for mbit in speeds_of(bench)}
    if any(table.empty for table in columns.values()):
        return pd.DataFrame()
    arms = next(iter(columns.values()))["arm"]
    return pd.DataFrame(
        {"arm": arms} | {f"{speed} {table.columns[-1]}": list(table.iloc[:, -1]) for speed, table in columns.items()}
    )


def whole_sentence(
    runs: list[Run],  # of one setting
    bench: dict,  # as `bench_of` gives
    shared: list[Run],  # runs that had company
) -> str:  # empty if all had, or if All-Reduce is the quickest
    "Training alone and the whole run of All-Reduce, as multiples of those of the quickest arm."
    rest = [
        run.record["times"]["total_seconds"] - run.record["times"]["train_seconds"]
        for run in runs
        if run not in shared and not run.untimed
    ]
    rest = [extra for extra in rest if extra > 0]  # the total is that of a run's last attempt
    seconds = {
        arm: np.mean([run.record["times"]["train_seconds"] for run in members])
        for arm, members in by_arm(at_bench_times(runs, bench)).items()
    }
    if not rest or "All-Reduce" not in seconds:
        return ""
    arm, more = min(seconds, key=seconds.__getitem__), float(np.median(rest))
    if arm == "All-Reduce":
        return ""

    def ratio(extra: float) -> str:
        return brief((seconds["All-Reduce"] + extra) / (seconds[arm] + extra))

    return (
        f"To the end of training, {arm} is {ratio(0)} times as fast as All-Reduce; with start-up and scoring (a "
        f"median of {more:.0f} s more), {ratio(more)} times."
    )


def draw_bandwidth(
    runs: list[Run],  # of one setting, with an All-Reduce arm that reaches a target
    bench: dict,  # as `bench_of` gives
) -> Figure:
    "Mean seconds to the highest target against the speed of the network, for the arms of which every run reaches it."
    top1, speeds = targets(runs)[-1], speeds_of(bench)
    arms = {
        arm: [np.mean([seconds_to(run, top1) for run in by_arm(at_speed(runs, bench, mbit))[arm]]) for mbit in speeds]
        for arm in by_arm(at_bench_times(runs, bench))
    }
    arms = {arm: seconds for arm, seconds in arms.items() if not np.isnan(seconds).any()}
    colours = colours_of({arm: by_arm(runs)[arm][0].rule["strategy"] for arm in arms})
    fig, ax = plt.subplots(figsize=(7.5, 3.2), layout="constrained")
    for seconds, colour, mark in zip(arms.values(), colours.values(), "osD^vPX*" * 3):
        ax.plot(list(speeds.values()), seconds, marker=mark, ms=5, lw=1.5, color=colour)
    ax.set(
        xscale="log",
        yscale="log",
        xlabel="speed of a worker's cable (Mbit/s, measured), logarithmic",
        ylabel=f"seconds to {top1} % top-1, logarithmic",
    )
    ax.set_xticks(list(speeds.values()), [f"{speed:.0f}" for speed in speeds.values()])
    ax.xaxis.set_minor_locator(NullLocator())
    ax.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    ax.yaxis.set_major_formatter("{x:g}")
    ax.yaxis.set_minor_locator(NullLocator())
    ax.grid(alpha=0.3)
    for arm, seconds in arms.items():  # where they are farthest apart
        ax.annotate(
            arm,
            (min(speeds.values()), seconds[-1]),
            (-8, 0),
            textcoords="offset points",
            ha="right",
            va="center",
            fontsize=8,
            color=colours[arm],
        )
    ax.set_xlim(left=min(speeds.values()) / 3)
    return fig


def latency_ratios(
    bench: dict,  # by `bench_scaling`, with at least two latencies
    mbit: float | None = None,  # one of its speeds; None: the fastest
) -> pd.DataFrame:  # a row per method in words, a column per number of workers
    "A step's time with the highest latency over that with the lowest."
    rows = pd.DataFrame(bench["rows"])
    rows = rows[rows["mbit"] == (mbit or rows["mbit"].max())]
    seconds = rows.pivot_table(index=["method", "workers"], columns="asked", values="seconds", aggfunc="median")
    ratios = (seconds.iloc[:, -1] / seconds.iloc[:, 0]).unstack("workers").loc[list(bench["methods"])]
    return ratios.set_axis([method_words(rule) for rule in bench["methods"].values()])


def latency_table(
    bench: dict,  # by `bench_scaling`, with at least two latencies
) -> pd.DataFrame:  # ready to print
    "The ratios of `latency_ratios`."
    ratios = latency_ratios(bench)
    return pd.DataFrame(
        [
            {"method": method} | {f"{n} workers": f"{ratio:.1f}" for n, ratio in row.items()}
            for method, row in ratios.iterrows()
        ]
    )


def latency_sentence(
    bench: dict,  # by `bench_scaling`
    of: Container[str] | None = None,  # methods in words whose accuracy is known; None: all
) -> str:  # empty for a single latency
    "The effect of latency on All-Reduce, and on the methods that it hits most and least."
    rows = pd.DataFrame(bench["rows"])
    if rows["asked"].nunique() < 2:
        return ""
    ratios = latency_ratios(bench)
    ratios = ratios[[of is None or method in of or method == "All-Reduce" for method in ratios.index]]
    middle, span = (
        ratios.median(axis=1),
        lambda method: " to ".join(
            dict.fromkeys((f"{ratios.loc[method].min():.1f}", f"{ratios.loc[method].max():.1f}"))
        ),
    )
    named = [
        f"{span(method)} ({method})"
        for method in dict.fromkeys((*(m for m in ratios.index if m == "All-Reduce"), middle.idxmax(), middle.idxmin()))
    ]
    late = rows[rows["asked"] == rows["asked"].max()]["latency"].median()
    chance = " A factor below 1 is chance: each time was taken in one turn." * bool(
        ratios.loc[middle.idxmin()].min() < 0.95 and rows["block"].nunique() == 1
    )
    return (
        f"At {rate_name(rows['mbit'].max())} a latency of {1000 * rows['asked'].max():g} ms on the way (an exchange "
        f"between two workers takes {1000 * late:.0f} ms: gloo says that it is ready, then sends) makes a step longer "
        f"by a factor of {listed(named)}, over {', '.join(map(str, ratios.columns))} workers.{chance}"
    )


def draw_latency(
    bench: dict,  # by `bench_scaling`, with at least two latencies
) -> Figure:
    "The ratios of `latency_ratios`: a dot for each number of workers."
    ratios = latency_ratios(bench)
    fig, ax = plt.subplots(figsize=(8, 1.2 + 0.22 * len(ratios)), layout="constrained")
    for marker, n in zip("osD^v", ratios.columns):
        ax.scatter(
            ratios[n],
            range(len(ratios)),
            marker=marker,
            s=22,
            alpha=0.8,
            color=[look_of(rule["strategy"]).colours[0] for rule in bench["methods"].values()],
        )
        ax.plot([], [], ls="none", marker=marker, ms=5, color="0.4", label=f"{n} workers")
    ax.axvline(1, color="black", lw=1)
    ax.set_yticks(range(len(ratios)), list(ratios.index), fontsize=8)
    ax.set(ylim=(len(ratios) - 0.4, -0.6), xlabel="a step's time with the latency, as a multiple of that without")
    ax.legend(fontsize=8, loc="lower right", frameon=False)
    ax.grid(alpha=0.3)
    return fig


def straggle_sentence(
    bench: dict,  # by `bench_network`, with a late worker
) -> str:
    "The effect of a late worker on a step of each method, at the fastest speed."
    mbit = max(speeds_of(bench))
    alone = "compute only"
    ratios = [
        f"{words} {brief(step_ratio(bench, words, alone, mbit))}"
        for rule in bench["methods"].values()
        if (words := method_words(rule)) != alone
    ]
    return (
        f"With one worker {bench['straggle']:g} s late, drawn anew at each step, a step as a multiple of computing "
        f"alone, which waits for nobody: {', '.join(ratios)}."
    )


def rho_sentence(
    table: pd.DataFrame,  # rows of `rho_table`, of one bench or more
) -> str:
    "The span of a step's cost, by kind of method."
    costs = {kind: [float(cell.split(" (")[0]) for cell in table[kind] if cell != "not measured"] for kind in KINDS}
    kinds = [f"{min(found):.1f} to {max(found):.1f} with {kind}" for kind, found in costs.items() if found]
    return (
        f"From $\\rho$ = {brief(table['rho'].min())} to {brief(table['rho'].max())} a step of the fastest method "
        f"takes {'; '.join(kinds)}, as a multiple of computing alone."
    )


def won_by(
    table: pd.DataFrame,  # rows of `rho_table`, of one bench or more
    what: str,  # "compressing": a step of All-Reduce over its fastest one; "gossip": that over the fastest of gossip
) -> tuple[pd.Series, pd.Series]:  # at rho above 1, and elsewhere
    "How many times faster a step gets, where compressed All-Reduce was measured, too."
    there = table[table["All-Reduce, compressed"] != "not measured"]
    slow = there["rho"] > 1
    return there[slow][f"won by {what}"], there[~slow][f"won by {what}"]


def span_of(
    values: pd.Series,  # any number
) -> str:  # such as "1.2 to 1.4"; a dash without values
    "The smallest and the largest value in words."
    return " to ".join(dict.fromkeys(brief(v) for v in (values.min(), values.max())))


def _end(found: list[float], unit: str = "", base: str = "") -> str:
    "Where a method ends by its paired differences, such as 1.4 ± 0.6 below."
    mean, half = interval(found)
    size, _, margin = points(abs(mean), half, "").partition(" ")
    if float(size) == 0:
        return f"level{f' with{base}' if base else ''} ({margin})"
    return f"{size} {margin}{unit} {'below' if mean < 0 else 'above'}{base}"


def choice_sentences(
    table: pd.DataFrame,  # as for `won_by`
    lost: list[tuple[int, list[float]]],  # workers (first those of the benches), and Gossip int2 minus All-Reduce
    averaged: dict[int, list[float]],  # the same of gossip whose step averages over all workers
    lasts: str,  # how long such a step is, over another; empty if no bench has timed it
    coded: dict[str, list[float]] | None = None,  # compressed method -> paired differences, at its best rate
    tuned_in: str = "",  # that network
    where: str = "",  # the others were measured, if not with the same network, such as "in a smaller network"
    late: dict | None = None,  # a bench of the same number of workers, one of them late
) -> list[str]:  # empty where gossip is no faster, or with too few seeds
    """The answer to the first question that a reader has: what to use, what it wins in time, and what it loses in
    accuracy."""
    lost, averaging = (
        [(n, found) for n, found in some if len(found) >= FEWEST] for some in (lost, sorted(averaged.items()))
    )
    slow, fast = won_by(table, "gossip")
    if not len(slow) or not lost or slow.min() <= 1:
        return []
    (n, few), *more = lost
    losses = (
        f"{_end(few, ' points of top-1', ' All-Reduce')} with {n} workers"
        + f"; {where + ' ' * bool(where)}{listed([f'{_end(found)} with {n}' for n, found in more])}" * bool(more)
    )
    ends = [f"{_end(found)} with {n}" for n, found in averaging]
    every = (
        " Where workers average over all by several short messages, Adam's second moment too, it ends "
        f"{listed(ends)}; such a step takes {lasts or 'longer'}."
        if ends
        else ""
    )
    compressed = [
        f"{name}{' ends' * (not k)} {_end(found, ' points of top-1' * (not k), ' All-Reduce' * (not k))}"
        for k, (name, found) in enumerate(
            (name, found) for name, found in (coded or {}).items() if len(found) >= FEWEST
        )
    ]
    nearly = " (in bf16, if sending takes nearly as long)" * any(
        "bf16" in use for use in table[table["rho"] <= 1]["use"]
    )
    won = (
        step_ratio(late, "All-Reduce", "Gossip int2", max(speeds_of(late))) if late else math.nan
    )  # as it is where the bench lacks one of them
    seldom = {
        words: ratio
        for rule in (late["methods"].values() if late else ())
        if late
        and rule["strategy"] == "allreduce"
        and rule.get("sync_every", 1) > 1
        and not math.isnan(ratio := step_ratio(late, "All-Reduce", words := method_words(rule), max(speeds_of(late))))
    }
    rival = max(seldom, key=seldom.__getitem__, default="")
    waits = (
        ""
        if not late or math.isnan(won)
        else f" With one worker {late['straggle']:g} s late, drawn anew at each step, it is {brief(won)} times"
        + f" ({brief(seldom[rival])} with {rival})" * (rival != "" and seldom[rival] > won)
        + "."
    )
    scope = f" ({n} workers, no latency)"
    return [
        *(
            [
                f"**On a fast network, stay with All-Reduce{nearly}.** Where the gradients are sent in less time "
                f"than a step computes, gossip makes a step only {span_of(fast)} times faster than the fastest "
                f"All-Reduce{scope}{', less than blocks of a bench differ' * bool(fast.max() < NEAR)}.{waits}"
            ]
            if len(fast)
            else []
        ),
        "**On a slow one, compress first.** That makes a step of All-Reduce "
        f"{span_of(won_by(table, 'compressing')[0])} times faster{scope * (not len(fast))}. Gossip, compressed as "
        f"well, is another {span_of(slow)} times faster."
        + (f" In {tuned_in}, each at its best learning rate, {listed(compressed)}." if len(compressed) > 1 else ""),
        f"**Gossip costs accuracy.** With one peer a step it ends {losses}.{every}",
    ]


def waiting_sentence(
    bench: dict,  # by `bench_timeline`
) -> str:
    "The share of a step in which a worker waits, of each method."

    def words(name: str) -> str:
        return method_words(METHODS[name]) if name in METHODS else name  # a record may have one that is gone

    waits = [
        f"{timeline_shares(method)['waiting']:.0%} with {words(name)}" for name, method in bench["methods"].items()
    ]
    return f"At {rate_name(bench['mbit'] or math.inf)} the share of a step in which a worker waits is {listed(waits)}."


def plain_sentences(
    table: pd.DataFrame,  # as for `won_by`
    costs: dict[str, dict[int, list[float]]],  # data set -> workers -> top-1 of gossip minus All-Reduce, by seed
    several: dict[str, dict[int, list[float]]],  # the same with several exchanges a step
    lasts: str = "",  # how long such a step is
) -> list[str]:  # none where gossip is no faster
    "What gossip adds, when it adds nothing, and what it costs, without this project's terms."
    (slow, fast), compressing = won_by(table, "gossip"), won_by(table, "compressing")[0]
    if not len(slow) or not any(costs.values()) or slow.min() <= 1:
        return []
    fewest = min(n for found in costs.values() for n in found)
    ends = [
        f"{_end(found[fewest])}{f' on {images}' * bool(images)}" for images, found in costs.items() if fewest in found
    ]
    wide = [[float(np.mean(found[n])) for n in (min(found), max(found))] for found in costs.values() if len(found) > 1]
    more = ""
    if wide and all(many < few for few, many in wide):
        both = {
            images: max(n) for images, found in costs.items() if (n := found.keys() & several.get(images, {}).keys())
        }
        better = [images for images, n in both.items() if np.mean(several[images][n]) > np.mean(costs[images][n])]
        worse = [images for images in both if images not in better]
        how = 'several exchanges a step (`rounds_per_step`, with `second_moment = "sketched"`)'
        mends = (
            f" With {how} they lose less{f' on {listed(better)}, but not on {listed(worse)}' * bool(worse)}. {lasts}"
        ).rstrip()
        more = " More workers lose more." + mends * bool(better)
    return [
        f"**On a slow network** gossip among {fewest} workers makes a step {span_of(slow)} times faster than the "
        f"best compressed DDP. That is already {span_of(compressing)} times faster than plain DDP, so compress "
        "first.",
        *(
            [
                "**On a fast one** stay with DDP: where gradients are sent in less time than a step computes, "
                f"gossip makes it {span_of(fast)} times faster."
            ]
            if len(fast)
            else []
        ),
        f"**It costs accuracy.** In points of top-1 against DDP, gossip among {fewest} workers ends "
        f"{listed(ends)}.{more}",
    ]


def costs_table(
    costs: dict[str, dict[int, list[float]]],  # as for `plain_sentences`
    several: dict[str, dict[int, list[float]]],  # likewise
) -> pd.DataFrame:  # a column for each number of workers; empty for a single one
    "The accuracy at the end of gossip, with one exchange a step and with several."
    told = {
        f"{images}, {how}".removeprefix(", "): found
        for images in costs
        for how, some in (("one exchange a step", costs), ("several", several))
        if (found := some.get(images))
    }
    counts = sorted({n for found in told.values() for n in found})
    rows = [
        {"top-1 against DDP": what}
        | {f"{n} workers": points(*interval(found[n])) if n in found else "-" for n in counts}
        for what, found in told.items()
    ]
    return pd.DataFrame(rows if len(counts) > 1 else [])


PLAIN = {  # methods in words -> what somebody calls them who knows PyTorch
    "All-Reduce": "DDP",
    "PowerSGD 4": "DDP, PowerSGD of rank 4",
    "Gossip int2": "gossip, two bits a weight",
    "Gossip int2 ATC": "the same, mixed in sooner",
}


def plain_table(
    bench: dict,  # record of a network bench that has timed all of PLAIN
    ends: dict[str, list[float]],  # method in words -> paired differences to All-Reduce, points of top-1
) -> pd.DataFrame:  # a row a method
    "A step's time at each speed as a multiple of computing alone, and the accuracy at the end."
    timed, rows = network_table(bench), []
    words = timed["method"].map(lambda name: method_words(bench["methods"][name]))
    for method, name in PLAIN.items():
        mine = timed[words == method]
        speeds = {rate_name(mbit): f"{ratio:.1f}" for mbit, ratio in zip(mine["mbit"], mine["ratio"])}
        rows.append(
            {
                "a step's time": name,
                **speeds,
                "top-1 against DDP": points(*interval(ends[method])) if method in ends else "-",
            }
        )
    return pd.DataFrame(rows)
