"""Up to how many workers does a topology cost nothing?"""

import json
import math

import matplotlib.pyplot as plt
import numpy as np
import pandas as pd
from matplotlib.figure import Figure

from rscd_nb.analysis.runs import Run, Setting
from rscd_nb.analysis.statistics import FEWEST, best_learning_rate, interval, paired_differences
from rscd_nb.legacy.runs import by_learning_rate, final_top1, format_interval, top1_by_rate
from rscd_nb.methods import colours_of, in_words, label_ends, plot_order

__all__ = [
    "MARGIN", "LENGTH", "scale_families", "scale_table", "scale_sentences", "longer", "longer_sentences",
    "rates_in_words", "scale_brief", "draw_scale",
]  # fmt: skip

MARGIN = 2.0  # points of top-1: a smaller loss is called nothing; stated before the runs


def scale_families(
    runs: list[Run],  # of any settings
) -> list[list[Run]]:  # each with at least three numbers of workers
    """Simulated runs that share all of their setting but the number of workers and the batch; every arm at its best
    learning rate."""
    groups: dict[tuple, list[Run]] = {}
    for run in runs:
        s = run.setting
        if s.simulated:
            groups.setdefault(s._replace(workers=0, batch=s.batch // s.workers), []).append(run)
    return [_at_best_rates(group) for group in groups.values() if len({r.setting.workers for r in group}) > 2]


def _at_best_rates(group: list[Run]) -> list[Run]:
    """Without runs at other rates. The number of workers is a part of an arm's settings, so each number has its own
    rate."""
    kept = {
        id(run) for rates in by_learning_rate(group).values() for run in rates[best_learning_rate(top1_by_rate(rates))]
    }
    return [run for run in group if id(run) in kept]


def _by_workers(family: list[Run]) -> dict[str, dict[int, list[Run]]]:
    "Runs by arm, in words, and by number of workers."
    arms: dict[str, dict[int, list[Run]]] = {}
    for run in sorted(family, key=lambda r: (*plot_order(r.rule), in_words(r.rule), r.setting.workers, r.seed)):
        arms.setdefault(in_words(run.rule), {}).setdefault(run.setting.workers, []).append(run)
    return arms


def _losses(mine: list[Run], base: list[Run]) -> list[float]:
    "Points of top-1 that an arm is below All-Reduce, at the same seeds."
    return list(paired_differences(final_top1(mine), final_top1(base)).values())


def scale_table(
    family: list[Run],  # as `scale_families` gives
) -> pd.DataFrame:  # a row per arm, a column per number of workers, ready to print
    "Final top-1 of every arm, mean and 95 % interval over seeds."
    arms = _by_workers(family)
    workers = sorted({n for of_n in arms.values() for n in of_n})
    return pd.DataFrame(
        [
            {"arm": arm}
            | {
                f"{n} workers": format_interval([r.record["final"]["top1"] for r in of_n[n]]) if n in of_n else "-"
                for n in workers
            }
            for arm, of_n in arms.items()
        ]
    )


def scale_sentences(
    family: list[Run],  # as `scale_families` gives
    margin: float = MARGIN,  # points of top-1
) -> list[str]:
    "Up to how many workers each topology costs less than the margin at equal epochs."
    arms = _by_workers(family)
    base = arms.get("All-Reduce", {})
    said, early = [], {}
    for arm, of_n in arms.items():
        losses = {n: d for n, members in of_n.items() if len(d := _losses(members, base.get(n, []))) > 2}
        if arm == "All-Reduce" or not losses:
            continue
        upper = {n: sum(interval(d)) for n, d in losses.items()}
        fine = [n for n in sorted(losses) if all(upper[m] < margin for m in losses if m <= n)]
        last = max(losses)
        if not fine:
            early.setdefault(min(losses), []).append(f"{arm} {format_interval(losses[min(losses)], 1)}")
        elif fine[-1] == last:
            said.append(
                f"{arm} costs less than {margin:g} points of top-1 at equal epochs up to {last} workers, the most "
                "that were tried."
            )
        else:
            after = min(n for n in losses if n > fine[-1])
            said.append(
                f"{arm} costs less than {margin:g} points of top-1 at equal epochs up to {fine[-1]} workers; with "
                f"{after} it costs {format_interval(losses[after], 1)}."
            )
    said += [
        f"With {n} workers already, a loss of {margin:g} points cannot be excluded: {', '.join(found)}."
        for n, found in early.items()
    ]
    said += _with_all(arms, base)
    return said or [f"Fewer than three seeds have been run, so nothing is said about losses below {margin:g} points."]


def _with_all(arms: dict[str, dict[int, list[Run]]], base: dict[int, list[Run]]) -> list[str]:
    """The part of the loss that has nothing to do with who meets whom, at the largest number of workers where it is
    more than chance."""
    complete = next(
        (
            of_n
            for of_n in arms.values()
            if (run := next(iter(of_n.values()))[0]).rule["strategy"] == "gossip" and run.rule["topology"] == "complete"
        ),
        {},
    )
    losses = {n: d for n, members in complete.items() if len(d := _losses(members, base.get(n, []))) > 2}
    losses = {n: d for n, d in losses.items() if interval(d)[0] > interval(d)[1]}
    if not losses:
        return []
    n = max(losses)
    alike = {run.rule["lr"] for run in complete[n]} <= {run.rule["lr"] for run in base[n]}
    return [
        f"With {n} workers, averaging with all others at every step still costs {format_interval(losses[n], 1)} "
        "points: that part is not the topology's, but the price of local optimizers, or of gradients that are "
        f"taken before mixing{', or of a learning rate that suits All-Reduce' * alike}."
    ]


LENGTH = ("epochs", "warmup_epochs", "eval_every")  # what a longer training changes


def longer(
    runs: list[Run],  # of any settings
) -> list[dict]:  # setting, arm, its losses by number of epochs; only arms with enough seeds
    """Losses of simulated arms against All-Reduce, in points of top-1, where both were trained for several numbers of
    epochs at the same rates. Over the seeds that all of these share."""
    found: dict[Setting, dict[str, dict[int, dict[int, Run]]]] = {}
    for run in runs:
        if run.setting.simulated and run.setting.split == "IID":
            arm = json.dumps({k: v for k, v in run.rule.items() if k not in LENGTH}, sort_keys=True)
            found.setdefault(run.setting._replace(epochs=0), {}).setdefault(arm, {}).setdefault(run.setting.epochs, {})[
                run.seed
            ] = run
    rows = []
    for setting, arms in found.items():
        several = [lengths for lengths in arms.values() if len(lengths) > 1]

        def name(lengths: dict) -> str:
            return in_words(next(iter(next(iter(lengths.values())).values())).rule)

        for base in [lengths for lengths in several if name(lengths) == "All-Reduce"]:
            for arm in [lengths for lengths in several if name(lengths) != "All-Reduce"]:
                epochs = sorted(set(base) & set(arm))
                seeds = (
                    sorted(set.intersection(*(set(lengths[n]) for lengths in (base, arm) for n in epochs)))
                    if epochs
                    else []
                )
                if len(epochs) > 1 and len(seeds) >= FEWEST:
                    rows.append(
                        {
                            "setting": setting,
                            "arm": name(arm),
                            "losses": {
                                n: _losses([arm[n][seed] for seed in seeds], [base[n][seed] for seed in seeds])
                                for n in epochs
                            },
                        }
                    )
    return rows


def longer_sentences(
    rows: list[dict],  # as `longer` gives
) -> list[str]:
    "A loss after few epochs and after many, and the difference between them."
    said = []
    for row in rows:
        (few, short), *_, (many, long) = row["losses"].items()
        less = format_interval([a - b for a, b in zip(short, long)], 1)
        said.append(
            f"With {row['setting'].workers} workers and unchanged rates, {row['arm']} ends "
            f"{format_interval(short, 1)} points of top-1 below All-Reduce after {few} epochs, and "
            f"{format_interval(long, 1)} after {many}, which is {less} less ({len(short)} seeds)."
        )
    return said


def _tuned_apart(family: list[Run]) -> bool:
    "True if arms with the same number of workers have different learning rates."
    return len({(run.setting.workers, run.rule["lr"]) for run in family}) > len({run.setting.workers for run in family})


def rates_in_words(
    family: list[Run],  # as `scale_families` gives
) -> str:
    "How the learning rate follows the number of workers."
    if _tuned_apart(family):
        return "Each arm has the best of the learning rates that it was run with."
    of_batch = {run.setting.batch: run.rule["lr"] for run in family}
    least = min(of_batch)
    if any(run.rule["scale_lr"] != "none" for run in family):
        return "The learning rate of workers that step alone grows with their number."
    if len(set(of_batch.values())) == 1:
        return f"The learning rate is {of_batch[least]:g} throughout."
    root = all(
        math.isclose(lr, of_batch[least] * math.sqrt(batch / least), rel_tol=0.05) for batch, lr in of_batch.items()
    )
    return f"The learning rate {'grows with the square root of' if root else 'differs with'} the global batch."


def scale_brief(
    family: list[Run],  # as `scale_families` gives
) -> str:
    """Losses against All-Reduce of the first topology for every number of workers with enough seeds, and the range of
    all with the most."""
    arms = _by_workers(family)
    base = arms.get("All-Reduce", {})
    arms = {arm: of_n for arm, of_n in arms.items() if next(iter(of_n.values()))[0].rule["strategy"] != "allreduce"}
    losses = {
        arm: {n: d for n, members in of_n.items() if len(d := _losses(members, base.get(n, []))) >= FEWEST}
        for arm, of_n in arms.items()
    }
    losses = {arm: of_n for arm, of_n in losses.items() if of_n}
    if not losses:
        return ""
    first = next(iter(losses))
    *_, largest = workers = sorted(losses[first])
    span = sorted((float(np.mean(of_n[largest])), arm) for arm, of_n in losses.items() if largest in of_n)
    rest = (
        f"; with {largest} the loss is {span[0][0]:.1f} ({span[0][1]}) to {span[-1][0]:.1f} points ({span[-1][1]})"
        * (len(span) > 1)
    )
    seeds = min(len(d) for of_n in losses.values() for d in of_n.values())
    ends = [float(np.mean([run.record["final"]["top1"] for run in base[n]])) for n in (workers[0], largest)]
    return (
        f"With {', '.join(map(str, workers))} workers {first} ends "
        f"{', '.join(format_interval(losses[first][n], 1) for n in workers)} points of top-1 below All-Reduce at "
        f"equal epochs ({seeds} seeds){rest}; All-Reduce itself goes from {ends[0]:.0f} to {ends[1]:.0f} %, with "
        f"fewer steps. {rates_in_words(family)}{' Rates were not tuned for each arm.' * (not _tuned_apart(family))}"
    )


def draw_scale(
    family: list[Run],  # as `scale_families` gives
) -> Figure:
    "Top-1 against the number of workers: a dot for each run, lines through the means."
    compared = {run.setting.workers for run in family if run.rule["strategy"] != "allreduce"}
    arms = _by_workers([run for run in family if run.setting.workers in compared])
    fig, ax = plt.subplots(figsize=(8, 3.8), layout="constrained")
    colours = colours_of({arm: next(iter(of_n.values()))[0].rule["strategy"] for arm, of_n in arms.items()})
    ends: list[tuple[float, float, str, str]] = []
    for k, ((arm, of_n), colour, mark) in enumerate(zip(arms.items(), colours.values(), "osD^vPX*" * 3)):
        at = [n * 2 ** (0.03 * (k - len(arms) / 2)) for n in of_n]  # dots side by side, to be seen
        tops = [[run.record["final"]["top1"] for run in members] for members in of_n.values()]
        ax.plot(
            [x for x, some in zip(at, tops) for _ in some],
            [top1 for some in tops for top1 in some],
            ls="none",
            marker=mark,
            ms=4,
            alpha=0.6,
            color=colour,
        )
        ax.plot(list(of_n), list(map(np.mean, tops)), lw=1.5, color=colour)
        ends.append((max(of_n), np.mean(tops[-1]), arm, colour))
    workers = sorted({n for of_n in arms.values() for n in of_n})
    ax.set_xscale("log")
    ax.set_xticks(workers, [str(n) for n in workers])
    ax.minorticks_off()
    ax.set(xlabel="workers, logarithmic", ylabel="validation top-1 at the end (%)")
    ax.grid(alpha=0.3)
    label_ends(ax, ends)
    return fig
