"""The rows and the figure of each result."""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import matplotlib.pyplot as plt
import numpy as np
import pandas as pd
from matplotlib.figure import Figure

from rscd_nb.analysis.number_format import listed, plain
from rscd_nb.analysis.runs import Run, Setting
from rscd_nb.analysis.statistics import FEWEST, interval, paired_differences
from rscd_nb.benchmarks.bench import method_words
from rscd_nb.benchmarks.netbench import KINDS, step_ratio
from rscd_nb.core import parse_rate, rate_name
from rscd_nb.legacy.answers import speeds_of, wire_costs
from rscd_nb.legacy.findings import alpha_of, beside_allreduce, by_arm_of_splits, split_gains
from rscd_nb.legacy.rates import Judged, at_best, judged_gains, methods_of
from rscd_nb.legacy.runs import brief_ratio, by_arm, format_interval, points
from rscd_nb.methods import colours_of, in_words, label_ends, plot_order

__all__ = [
    "ONE_PEER", "Comparison", "trained_on", "told_apart_by", "against_allreduce", "against_full_precision",
    "first_comparison", "rate_sentence", "higher_rank_words", "gossip_sentence", "comparison_table", "draw_comparisons",
    "with_one_gossip", "Growth", "growth", "growth_table", "skewed_sentence", "hardware_of", "steps_table",
    "ethernet_sentence", "draw_steps", "clock_sentence", "agreeing_sentence",
]  # fmt: skip


@dataclass(frozen=True)
class Comparison:
    "A method and its reference, trained in the same way."

    method: str  # in words
    reference: str  # in words
    strategy: str  # of the method, as in a configuration
    trained: str  # network and images
    top1: list[float]  # of the method at the end, percent, a value for each seed of both
    gains: list[float]  # points of top-1 over the reference, in the same order


def trained_on(
    setting: Setting,  # of the runs
    also: Sequence[str] = (),  # what else to name: workers, epochs, pixels
) -> str:  # such as "resnet18, synthetic, 4 workers"
    "Network and images in a few words."
    named = {"workers": setting.workers, "epochs": setting.epochs, "pixels": setting.crop}
    return ", ".join([setting.model, plain(setting.data), *(f"{named[name]} {name}" for name in also)])


def told_apart_by(
    settings: Sequence[Setting],  # any number
    names: Sequence[str] = ("workers", "epochs", "pixels"),  # to choose from
) -> list[str]:  # for `trained_on`
    "What else to name, so that different settings have different names."
    named = {name: {trained_on(setting, [name]) for setting in settings} for name in names}
    return [name for name, found in named.items() if len(found) > len({*map(trained_on, settings)})]


def against_allreduce(
    runs: list[Run],  # of one setting
    also: Sequence[str] = (),  # what else to name, for `trained_on`
) -> list[Comparison]:  # of three seeds or more, All-Reduce's variants first
    "Every method that All-Reduce has common seeds with."
    best = {method.name: (method, rate) for method, rate in sorted(at_best(runs), key=lambda m: len(m[0].judged(m[1])))}
    if "All-Reduce" not in best:
        return []
    base, base_rate = best.pop("All-Reduce")
    rows = []
    for name, (method, rate) in best.items():
        ends = method.judged(rate)
        gains = paired_differences(base.judged(base_rate), ends)
        if len(gains) >= FEWEST:
            rule = method.rates[rate][0].rule
            top1 = [ends[seed] for seed in gains]
            trained = trained_on(runs[0].setting, also)
            row = Comparison(name, "All-Reduce", rule["strategy"], trained, top1, [*gains.values()])
            rows.append((*plot_order(rule), name, row))
    return [row for *_, row in sorted(rows, key=lambda row: row[:-1])]


def against_full_precision(
    runs: list[Run],  # of any settings
) -> list[Comparison]:  # of three seeds or more
    "Methods with messages of about two bits a weight or fewer, each where it was trained with most seeds."
    best: dict[str, Comparison] = {}
    for row in wire_costs(runs):
        name, rule = in_words(row["rule"]), row["rule"]
        few_bits = rule["wire"] in ("int2", "lowrank")
        if few_bits and len(row["gains"]) >= max(FEWEST, len(best[name].gains) + 1 if name in best else 0):
            trained = trained_on(row["setting"])
            best[name] = Comparison(name, in_words(row["full"]), rule["strategy"], trained, row["top1"], row["gains"])
    return list(best.values())


def first_comparison(
    families: list[list[Run]],  # each of one setting
    method: str,  # in words
) -> Comparison | None:
    "A method and All-Reduce in the first setting where both were judged."
    return next((row for family in families for row in against_allreduce(family) if row.method == method), None)


def rate_sentence(
    families: list[list[Run]],  # as `rate_families` gives
) -> str:  # such as "at its best learning rate, 1 to 2 times DDP's"
    "The learning rates that suit gossip with one exchange a step, beside All-Reduce's."
    ratios = []
    for family in families:
        base, *others = methods_of(family)
        best = {method.name: method.best for method in others}
        ratios += [best[name] / base.best for name in ONE_PEER[:2] if name in best][:1]
    if not ratios:
        return ""
    span = " to ".join(dict.fromkeys(f"{ratio:.2g}" for ratio in (min(ratios), max(ratios))))
    return f"at its best learning rate, {'the same as' if span == '1' else f'{span} times'} DDP's"


def higher_rank_words(
    benches: Sequence[dict],  # records of network benches
    gains: list[float],  # of PowerSGD 8 over All-Reduce, points of top-1
) -> str:  # goes on after "PowerSGD compresses DDP's gradients"
    "What a higher rank of PowerSGD changes."
    ratios = []
    for bench in benches:
        if {"PowerSGD 4", "PowerSGD 8"} <= {method_words(rule) for rule in bench["methods"].values()}:
            ratios += [step_ratio(bench, "PowerSGD 8", "PowerSGD 4", mbit) for mbit in speeds_of(bench)]
    ratios = [ratio for ratio in ratios if not math.isnan(ratio)]  # a speed may lack one of them
    longer = f", for steps that take {np.median(ratios):.1f} times as long as with rank 4" if ratios else ""
    return f"; of rank 8 it ends at {points(*interval(gains))}{longer}"


def gossip_sentence(
    rows: Sequence[Comparison],  # with All-Reduce
) -> str:  # empty without gossip
    "The cost of the gossip method that was trained in most ways, from one network and images to the next."
    trained = Counter(row.method for row in rows if row.strategy == "gossip")
    if not trained:
        return ""
    method = trained.most_common(1)[0][0]
    costs = [f"{points(*interval(row.gains))} ({row.trained})" for row in rows if row.method == method]
    return f"{method} ends, in points of top-1 against All-Reduce, at {listed(costs)}."


def comparison_table(
    rows: Sequence[Comparison],  # any number
) -> pd.DataFrame:  # ready to print
    "Where the methods end, and their differences with 95 % intervals."
    table = pd.DataFrame(
        {
            "trained": row.trained,
            "method": row.method,
            "reference": row.reference,
            "top-1 (%)": format_interval(row.top1, 1),
            "of the reference (%)": f"{np.mean(row.top1) - np.mean(row.gains):.1f}",  # with the same seeds
            "against the reference (points)": points(*interval(row.gains)),
            "seeds": len(row.gains),
        }
        for row in rows
    )
    if len({row.reference for row in rows}) > 1:
        return table
    return table.drop(columns="reference").rename(columns=lambda name: name.replace("the reference", rows[0].reference))


def draw_comparisons(
    rows: Sequence[Comparison],  # one or more
) -> Figure:
    "A dot for each seed's difference, and the mean with its 95 % interval."
    fig, ax = plt.subplots(figsize=(8, 1.1 + 0.42 * len(rows)), layout="constrained")
    colours = colours_of({row.method: row.strategy for row in rows})
    for y, row in enumerate(rows):
        mean, half = interval(row.gains)
        ax.plot(row.gains, [y] * len(row.gains), ls="none", marker="o", ms=3, color=colours[row.method], alpha=0.4)
        error = 0.0 if math.isnan(half) else half
        ax.errorbar(mean, y, xerr=error, fmt="D", ms=5, capsize=3, color=colours[row.method])
    ax.axvline(0, color="black", lw=1)
    ax.set_yticks(range(len(rows)), [f"{row.method}\n{row.trained}" for row in rows], fontsize=8)
    references = {row.reference for row in rows}
    against = rows[0].reference if len(references) == 1 else "the same in full precision"
    ax.set(ylim=(len(rows) - 0.5, -0.5), xlabel=f"points of top-1 against {against}")
    ax.grid(alpha=0.3)
    return fig


ONE_PEER = ("Gossip int2 ATC", "Gossip int2 ATC shared moment", "Gossip int2")  # one exchange a step, in two bits


def with_one_gossip(
    methods: set[str],  # in words
    bench: dict,  # record of a network bench
) -> set[str]:  # of them all but other compressed gossip
    "Methods to compare in time where a sentence tells the accuracy of a single gossip method."
    timed = {method_words(rule) for rule in bench["methods"].values()}
    told = next((name for name in ONE_PEER if name in methods & timed), "")
    return {name for name in methods if not name.startswith("Gossip") or name in (told, "Gossip fp32")}


@dataclass(frozen=True)
class Growth:
    "The cost of gossip with a number of workers."

    workers: int  # in all
    trained: str  # network and images
    allreduce: list[float]  # top-1 at the end, percent
    one_peer: list[float]  # points over All-Reduce with one exchange a step
    all_workers: list[float]  # the same with log2(n) exchanges; empty if that was not trained


def _averages_over_all(judged: Judged, workers: int) -> list[float]:
    "Gains of the best method with log2(n) exchanges a step, on seeds named beforehand where there are any."
    gains = judged.confirming or judged.gains
    arms = [found for name, found in gains.items() if f" {math.log2(workers):g} rounds" in name]
    return max(arms, key=lambda found: float(np.mean(found)), default=[])


def growth(
    families: list[list[Run]],  # as `rate_families` gives
    named: dict[tuple[str, int], dict[str, set[int]]],  # as `confirming_seeds` gives
    also: Sequence[str] = (),  # what else to name, for `trained_on`
) -> list[Growth]:  # by number of workers
    "The cost of gossip, number by number."
    rows = []
    for family in families:
        setting, base = family[0].setting, methods_of(family)[0]
        judged = judged_gains(family, named.get((setting.data, setting.workers), {}))
        told = judged.gains | judged.confirming
        one_peer = next((told[name] for name in ONE_PEER if name in told), [])
        if one_peer:
            ends = [*base.judged(base.best).values()]
            every = _averages_over_all(judged, setting.workers)
            rows.append(Growth(setting.workers, trained_on(setting, also), ends, one_peer, every))
    return sorted(rows, key=lambda row: row.workers)


def growth_table(
    rows: Sequence[Growth],  # as `growth` gives
) -> pd.DataFrame:  # ready to print
    "Points of top-1 against All-Reduce, with 95 % intervals."
    return pd.DataFrame(
        {
            "workers": row.workers,
            "trained": row.trained,
            "All-Reduce (%)": format_interval(row.allreduce, 1),
            "one exchange a step (points)": points(*interval(row.one_peer)),
            "log2(n) exchanges (points)": points(*interval(row.all_workers)) if row.all_workers else "-",
            "seeds": " and ".join(str(len(found)) for found in (row.one_peer, row.all_workers) if found),
        }
        for row in rows
    )


def skewed_sentence(
    family: list[Run],  # as `families` gives
) -> str:  # empty with too few splits
    "The gossip that was trained most, beside All-Reduce with the same remedies, at the most skewed split."
    least = min(alpha for run in family if (alpha := alpha_of(run)) is not None)
    arms = {arm: runs for arm, runs in by_arm_of_splits(family, least).items() if runs[0].rule["strategy"] == "gossip"}
    pairs = {arm: beside_allreduce(family, runs) for arm, runs in arms.items()}
    arm = max(pairs, key=lambda arm: len(pairs[arm]), default="")
    splits = {run.setting.partition_seed for _, run in pairs.get(arm, [])}
    if len(splits) < FEWEST:
        return ""
    return (
        f"Under Dirichlet({least:g}), {arm} ends at {points(*interval(split_gains(pairs[arm])))} points of top-1 "
        f"against All-Reduce with the same remedies ({len(splits)} splits)."
    )


def hardware_of(
    benches: Sequence[dict],  # records
) -> str:  # such as "2 cores (AMD EPYC)"
    "The processors that benches ran on, where the records say so."
    cores = sorted({bench["cpus"] for bench in benches})
    kinds = sorted({bench["processor"].partition(",")[0] for bench in benches if bench.get("processor")})
    return f"{' and '.join(map(str, cores))} cores" + f" ({', '.join(kinds)})" * bool(kinds)


def steps_table(
    steps: pd.DataFrame,  # rows of `rho_table`, of one bench or more
) -> pd.DataFrame:  # ready to print, by rho
    "A step's time as a multiple of computing, for the fastest method of each kind."
    table = steps.sort_values("rho")
    return table.assign(rho=[f"{rho:.2g}" for rho in table["rho"]])[["rho", "network", *KINDS, "use"]].rename(
        columns={"rho": "$\\rho$", "use": "fast enough"}
    )


def ethernet_sentence() -> str:
    "Predictions for ResNet-50 with a network of 10 Gbit/s, with a card for each GPU and with one for four."
    from rscd_nb.legacy.cost import ERROR, on_ethernet  # and torch, which other reports do without

    names = ("All-Reduce", "PowerSGD 4", "Gossip fp32", "Gossip int2", "Gossip int2 4 rounds")
    said = []
    for per_node, where in ((1, "a network card for each GPU"), (4, "one card for four GPUs")):
        steps = on_ethernet(per_node, workers=16)
        said.append(f"with {where} {listed([f'{steps[name]:.1f} ({name})' for name in names])}")
    return (
        "The cost model's forecast for ResNet-50 on 16 GPUs that compute a step in 30 ms, with 10 Gbit/s Ethernet, "
        f"again as multiples of computing: {'; '.join(said)}. Time to compress is left out. "
        f"One in ten of its predictions is off by more than {ERROR:.0%}."
    )


def draw_steps(
    steps: pd.DataFrame,  # as for `steps_table`
) -> Figure:
    "The numbers of `steps_table` against rho."
    table = steps.sort_values("rho")
    colours = dict(zip(KINDS, ("#D55E00", "#E69F00", "#56B4E9", "#0072B2"), strict=True))
    fig, ax = plt.subplots(figsize=(7.5, 3.6), layout="constrained")
    ends = []
    for kind, mark in zip(KINDS, "osD^", strict=True):
        timed = table[table[kind] != "not measured"]
        ratios = [float(cell.split(" (")[0]) for cell in timed[kind]]
        if ratios:
            ax.plot(timed["rho"], ratios, marker=mark, ms=5, lw=1.5, color=colours[kind])
            ends.append((float(timed["rho"].iloc[-1]), ratios[-1], kind, colours[kind]))
    ax.set(
        xscale="log", yscale="log", xlabel=r"$\rho$: time to send over time to compute", ylabel="a step, computing = 1"
    )
    ax.set_yticks([1, 2, 5, 10], ["1", "2", "5", "10"])
    ax.set_xticks([0.1, 1, 10], ["0.1", "1", "10"])
    ax.minorticks_off()
    ax.grid(alpha=0.3)
    label_ends(ax, ends)
    return fig


def _kind(run: Run) -> str:
    "What somebody calls a method who knows PyTorch."
    if run.rule["strategy"] != "allreduce":
        return run.rule["strategy"]
    return "plain DDP" if (words := in_words(run.rule)) == "All-Reduce" else f"DDP with {words}"


def clock_sentence(
    runs: list[Run],  # of one setting, with times that can be compared
) -> str:  # empty without gossip, or with few common seeds
    "The whole training of DDP, compressed and plain, as a multiple of that of gossip."
    slowest_first = sorted(
        by_arm(runs).values(), key=lambda some: -np.mean([run.record["times"]["train_seconds"] for run in some])
    )
    arms = {_kind(some[0]): {run.seed: run for run in some} for some in slowest_first}  # of a kind the fastest
    gossip = arms.pop("gossip", {})
    took, ends = [], []
    for kind in sorted((kind for kind in arms if "DDP" in kind), reverse=True):  # plain DDP first
        pairs = [(run.record, gossip[seed].record) for seed, run in arms[kind].items() if seed in gossip]
        logs = [math.log(ddp["times"]["train_seconds"] / mine["times"]["train_seconds"]) for ddp, mine in pairs]
        if len(logs) >= FEWEST:
            took.append(f"{kind} {brief_ratio(*interval(logs))} times")
            ends.append(f"{np.mean([ddp['final']['top1'] for ddp, _ in pairs]):.1f}")
    if not took:
        return ""
    setting, top1 = runs[0].setting, np.mean([run.record["final"]["top1"] for run in gossip.values()])
    mbit = parse_rate(setting.network) if setting.network else None
    where = f"{setting.workers} workers, {setting.batch // setting.workers} images each a step"
    where += f", {rate_name(mbit)}" if mbit else ""
    return (
        f"**By the clock**, {setting.epochs} epochs of {plain(setting.data)} ({where}) take {listed(took)} as long as "
        f"gossip. They end at {listed(ends)} % top-1, gossip at {top1:.1f} %."
    )


def agreeing_sentence(
    benches: Sequence[dict],  # records of network benches
) -> str:  # empty if none has timed it beside PowerSGD
    "The time of a step after which all workers agree, beside one of DDP with PowerSGD."
    for bench in sorted(benches, key=lambda bench: -bench["workers"]):
        words = {method_words(rule): rule for rule in bench["methods"].values()}
        agreeing = [name for name in words if f" {math.log2(bench['workers']):g} rounds" in name]
        compressed = [name for name in words if name.startswith("PowerSGD")]
        if not agreeing or not compressed:
            continue
        gossip = max(agreeing, key=lambda name: "sketched" in name)  # as it is trained with many workers
        highest = max(compressed, key=lambda name: int(name.split()[1]))  # rank: the one that loses least
        over = {mbit: step_ratio(bench, gossip, highest, mbit) for mbit in speeds_of(bench)}
        spans = [f"{ratio:.1f} (at {rate_name(mbit)})" for mbit, ratio in over.items()]
        moment = words[gossip].get("second_moment", "local")
        return (
            f"With {bench['workers']} workers such a step takes {listed(spans)} times as long as one of DDP with "
            f"{highest}{f' (timed with `{moment}`)' * (moment != 'sketched')}"
            f"{': prefer that' * (min(over.values()) > 0.95 and max(over.values()) > 1.05)}."
        )
    return ""
