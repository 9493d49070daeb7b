"""What does a method cost in accuracy, if every method has the learning rate that suits it?"""

from dataclasses import dataclass
from typing import NamedTuple, cast

import matplotlib.pyplot as plt
import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator

from rscd_nb.analysis.runs import Run, settings
from rscd_nb.analysis.statistics import (
    FEWEST,
    best_learning_rate,
    interval,
    paired_differences,
    rates_run_with,
    shared_seeds,
)
from rscd_nb.legacy.runs import by_learning_rate, excluded_words, final_top1, format_interval, points, top1_by_rate
from rscd_nb.methods import colours_of, in_words, label_ends, plot_order, spread_out

__all__ = [
    "Method", "rate_families", "methods_of", "differences", "comparisons", "sent_a_weight", "rates_table",
    "rates_sentence", "Judged", "judged_gains", "favour_words", "draw_rates", "Priced", "at_best", "face_to_face",
    "priced", "front", "front_sentence", "draw_front",
]  # fmt: skip


@dataclass(frozen=True)
class Method:
    "A method with its runs at every learning rate that was tried."

    name: str  # in words
    rates: dict[float, list[Run]]  # learning rate -> runs
    choosing: frozenset[int]  # seeds, the same for all methods
    crossed: bool = False  # True if no other seeds are there: each is judged at the rate that the others choose

    def tried(
        self,
        rate: float,  # one of `rates`
        but: int | None = None,  # a seed to leave out
    ) -> float:  # percent
        "Mean final top-1 at a rate, over the seeds that choose."
        return float(
            np.mean([top1 for seed, top1 in final_top1(self.rates[rate]).items() if seed in self.choosing - {but}])
        )

    @property
    def best(self) -> float:
        "Its `best_learning_rate`; what gossip is compared with is a reference."
        return best_learning_rate(top1_by_rate(self.rates), self.choosing, self._is_reference)

    @property
    def favoured(self) -> bool:
        """True for a reference of which several rates were judged, so that luck with the choice does not decide against
        it."""
        return self._is_reference and len(self.judged_at) > 1

    @property
    def judged_at(self) -> list[float]:
        "The rates that were judged with the same seeds; where no two were, that with most."
        judged = {rate: self.judged(rate) for rate in self.rates}
        if common := shared_seeds(judged):
            return rates_run_with(judged, common)
        return [max(judged, key=lambda rate: len(judged[rate]))] if any(judged.values()) else []

    @property
    def _is_reference(self) -> bool:
        return not self.crossed and next(iter(self.rates.values()))[0].rule["strategy"] != "gossip"

    def judged(
        self,
        rate: float,  # one of `rates`
    ) -> dict[int, float]:  # seed -> final top-1, percent
        """The runs at a rate that had no part in choosing it; for crossed seeds, those of each seed's own best rate in
        place of the best one's."""
        if self.crossed:
            return self._crossed() if rate == self.best else {}
        return {seed: top1 for seed, top1 in final_top1(self.rates[rate]).items() if seed not in self.choosing}

    def _crossed(self) -> dict[int, float]:
        "Each seed at the rate that the others choose."
        if len(self.choosing) < 2:
            return {}
        top1 = top1_by_rate(self.rates)
        return {seed: top1[best_learning_rate(top1, self.choosing - {seed})][seed] for seed in self.choosing}


def rate_families(
    runs: list[Run],  # of any settings
) -> list[list[Run]]:  # each of one setting, All-Reduce among them
    "The runs of every setting in which rates were chosen, and other seeds have judged one of them."
    return [
        group
        for group in settings(runs).values()
        if any(method.judged(method.best) for method in methods_of(group)[1:])
    ]


def methods_of(
    family: list[Run],  # of one setting
) -> list[Method]:  # All-Reduce first, then by name; empty if its rate was not chosen
    "The methods that were tried at two rates or more, with the seeds that choose."
    runs = sorted(family, key=lambda r: (*plot_order(r.rule), in_words(r.rule), r.rule["lr"], r.seed))
    tried = [
        (in_words(next(iter(rates.values()))[0].rule), rates)
        for rates in by_learning_rate(runs).values()
        if len(rates) > 1
    ]
    if not tried or tried[0][0] != "All-Reduce" or not (choosing := shared_seeds(top1_by_rate(tried[0][1]))):
        return []
    kept = [(name, whole) for name, rates in tried if len(whole := _with_all(choosing, rates)) > 1]
    crossed = all(run.seed in choosing for _, rates in kept for runs in rates.values() for run in runs)
    return [Method(name, rates, choosing, crossed) for name, rates in kept]


def _with_all(seeds: frozenset[int], rates: dict[float, list[Run]]) -> dict[float, list[Run]]:
    "A method's runs without rates that were not tried with all of these seeds."
    return {rate: rates[rate] for rate in rates_run_with(top1_by_rate(rates), seeds)}


def differences(
    base: Method,  # All-Reduce
    method: Method,  # any other
    rate: float,  # of the method
) -> list[float]:  # points of top-1, one for each seed
    "Gains of a method over All-Reduce at its best rate; seeds that chose either rate are left out."
    return list(paired_differences(base.judged(base.best), method.judged(rate)).values())


def comparisons(
    family: list[Run],  # as `rate_families` gives
) -> list[tuple[Method, float, list[float]]]:  # method, rate, differences; the best of each method first
    "Each method at its best rate and, where that is another one and was run, at All-Reduce's."
    base, *others = methods_of(family)
    rows = []
    for method in others:
        for rate in dict.fromkeys((method.best, base.best)):
            if rate in method.rates and (found := differences(base, method, rate)):
                rows.append((method, rate, found))
    return rows


def sent_a_weight(
    run: Run,  # with `bytes_sent`
) -> float:  # bytes a weight and step
    """What a worker sends after the first scored epoch: a method may begin with full gradients, which a longer training
    repays."""
    scored = [(m["bytes_sent"], m["step"]) for m in run.metrics if m["kind"] == "epoch" and "bytes_sent" in m]
    (before, start), (sent, steps) = (
        (scored[0], scored[-1]) if len(scored) > 1 else ((0, 0), (run.record["bytes_sent"], run.record["steps"]))
    )
    return (sent - before) / (steps - start) / run.record["parameters"]


def rates_table(
    family: list[Run],  # as `rate_families` gives
) -> pd.DataFrame:  # a row per method, ready to print
    """Rates, top-1 and the paired difference to All-Reduce; below a method's best rate All-Reduce's, where it was run,
    too."""
    base = methods_of(family)[0]
    rows = []
    for method, rate, found in [(base, base.best, None), *comparisons(family)]:
        rows.append(
            {
                "method": method.name + (", at All-Reduce's rate" if rate != method.best else ""),
                "learning rate": f"{rate:g} (of {', '.join(f'{r:g}' for r in sorted(method.rates))})"
                + ", at the edge" * (rate == method.best and rate in (min(method.rates), max(method.rates))),
                "bytes a weight": f"{sent_a_weight(method.rates[rate][0]):.2g}",
                "top-1 (%)": format_interval(list(method.judged(rate).values()), 1),
                "against All-Reduce (points)": "-" if found is None else _signed(found),
                "seeds": len(method.judged(rate)) if found is None else len(found),
            }
        )
    return pd.DataFrame(rows)


def _signed(values: list[float]) -> str:
    return points(*interval(values))


def rates_sentence(
    family: list[Run],  # as `rate_families` gives
    plain: str = "Gossip int2",  # a method that is told of even if it is not the best
    named: dict[str, set[int]] | None = None,  # as for `judged_gains`
    where: str = "",  # begins a sentence that follows another one, such as "In resnet18"
) -> str:
    "The cost of methods whose workers step alone."
    rows, seeds = judged_gains(family, named), named or {}
    if not rows.gains:
        return "Fewer than three seeds have judged the chosen rates, so nothing is said about what a method costs."
    each = where or f"Each at its own best learning rate, with {family[0].setting.workers} workers"
    said = (
        [_ends(plain, rows.gains[plain], f"{len(rows.gains[plain])} paired seeds")]
        if plain in rows.gains and plain != rows.best
        else []
    )
    n, best = len(rows.gains), rows.gains[rows.best]
    if rows.best not in rows.confirming:
        whose = (
            f", the best of {n} on those seeds,"
            if rows.further
            else f", the best of {n}, which flatters it,"
            if n > 1
            else ""
        )
        said.append(
            _ends(f"{rows.best}{whose}", best, f"{len(best)} {'other' if rows.further else 'paired'} seeds")
            + f"; {len(seeds.get(rows.best, ()))} seeds named beforehand are to confirm it" * (rows.best in seeds)
        )
    for name, found in rows.confirming.items():
        share = f"{len(found)} of the " * (len(found) < len(seeds[name])) + str(len(seeds[name]))
        said.append(
            _ends(
                name + f", the best of {n}," * (name == rows.best and n > 1),
                found,
                f"{share} seeds named beforehand{' to confirm it' * (name == rows.best)}",
            )
        )
    return f"{each}, {'; '.join(said)}{favour_words(methods_of(family)[0])}."


class Judged(NamedTuple):
    "Methods at their best rates, and the seeds that may judge the best of them."

    best: str  # in words; empty without a method
    gains: dict[str, list[float]]  # points of top-1 over All-Reduce, one for each seed
    further: bool  # the best one's gains are of seeds that had no part in finding it the best
    confirming: dict[str, list[float]]  # gains on seeds that were named beforehand, of methods with three of them


def judged_gains(
    family: list[Run],  # as `rate_families` gives
    named: dict[str, set[int]] | None = None,  # method -> seeds that were named beforehand to confirm it
) -> Judged:
    """Gains of methods whose workers step alone, of three seeds or more. The best of several is found with the seeds
    that all of them share, and judged by its further seeds, where there are three; seeds that confirm a method stand
    apart."""
    base, of_name = methods_of(family)[0], lambda name: (named or {}).get(name, ())
    every = {
        method.name: paired_differences(base.judged(base.best), method.judged(rate))
        for method, rate, _ in comparisons(family)
        if rate == method.best and _alone(method)
    }
    rows = {
        name: found
        for name, gains in every.items()
        if len(found := {seed: gain for seed, gain in gains.items() if seed not in of_name(name)}) > 2
    }
    if not rows:
        return Judged("", {}, False, {})
    common = frozenset.intersection(*map(frozenset, rows.values()))
    best = max(rows, key=lambda name: np.mean([rows[name][seed] for seed in common]) if common else -np.inf)
    further = [gain for seed, gain in rows[best].items() if seed not in common]
    apart = len(rows) > 1 and len(further) > 2
    told = {name: list(gains.values()) for name, gains in rows.items()} | ({best: further} if apart else {})
    confirming = {
        name: found
        for name, gains in every.items()
        if len(found := [gain for seed, gain in gains.items() if seed in of_name(name)]) > 2
    }
    return Judged(best, told, apart, confirming)


def favour_words(
    base: Method,  # All-Reduce
) -> str:  # empty if the rate that was chosen beforehand is the best of those that were judged
    "The cost of All-Reduce's rate that was chosen beforehand, where another one, judged as well, is better."
    chosen = best_learning_rate(top1_by_rate(base.rates), base.choosing)
    lost = list(paired_differences(base.judged(base.best), base.judged(chosen)).values())
    return (
        f"; All-Reduce has the better rate of those judged, {base.best:g}: the one chosen beforehand, {chosen:g}, "
        f"ends {points(*_size(lost), '')} points lower"
        if chosen != base.best and lost
        else ""
    )


def _size(values: list[float]) -> tuple[float, float]:
    "A mean without its sign, with its interval."
    mean, half = interval(values)
    return abs(mean), half


def _ends(name: str, found: list[float], whose: str) -> str:
    "A method's difference in words, with the loss that its interval excludes."
    mean, half = interval(found)
    return (
        f"{name} ends {points(abs(mean), half, '')} points of top-1 {'below' if mean < 0 else 'above'} All-Reduce "
        f"({whose}{excluded_words(found)})"
    )


def _alone(method: Method) -> bool:
    return next(iter(method.rates.values()))[0].rule["strategy"] != "allreduce"


def draw_rates(
    family: list[Run],  # as `rate_families` gives
) -> Figure:
    """Left: mean top-1 against the learning rate. Right: the difference to All-Reduce with its 95 % interval, a dot for
    each of n seeds."""
    methods, rows = methods_of(family), comparisons(family)
    colours = colours_of({m.name: next(iter(m.rates.values()))[0].rule["strategy"] for m in methods})
    beyond = max(
        0, max(len(method.name) for method in methods) - 26
    )  # letters of the longest name that the usual width has no room for
    fig, (left, right) = plt.subplots(
        1, 2, figsize=(10.5 + 0.15 * beyond, 2.2 + 0.34 * max(6, len(rows))), layout="constrained"
    )
    for method, mark in zip(methods, "osD^vPX*" * 3):
        rates = sorted(method.rates)
        left.plot(rates, [method.tried(r) for r in rates], marker=mark, ms=5, lw=1.5, color=colours[method.name])
    ticks = sorted({rate for method in methods for rate in method.rates})
    left.set_xscale("log")
    left.set_xticks(ticks, [f"{t:g}" for t in ticks])
    left.minorticks_off()
    left.set(xlabel="learning rate", ylabel="validation top-1 (%)")
    label_ends(left, [(max(m.rates), m.tried(max(m.rates)), m.name, colours[m.name]) for m in methods])
    for y, (method, _, found) in enumerate(rows):
        mean, half = interval(found)
        right.plot(found, [y] * len(found), ls="none", marker="o", ms=3, color=colours[method.name], alpha=0.4)
        right.errorbar(
            mean, y, xerr=0 if np.isnan(half) else half, fmt="D", ms=5, capsize=3, color=colours[method.name]
        )
    right.axvline(0, color="black", lw=1)
    right.set_yticks(
        range(len(rows)),
        [
            method.name
            + (f"\nat All-Reduce's rate, {rate:g}" if rate != method.best else f"\nat its best rate, {rate:g}")
            + f", n = {len(found)}"
            for method, rate, found in rows
        ],
        fontsize=8,
    )
    right.set_ylim(len(rows) - 0.5, -0.5)
    right.set_xlabel("points of top-1 against All-Reduce")
    for ax in (left, right):
        ax.grid(alpha=0.3)
    return fig


class Priced(NamedTuple):
    "A method with what it sends and where it ends."

    name: str  # in words
    strategy: str  # as in a configuration
    sent: float  # bytes a weight and step, as `sent_a_weight` gives
    top1: list[float]  # percent, a value for each seed that judges


def at_best(
    runs: list[Run],  # of one setting
) -> list[tuple[Method, float]]:
    "The methods of a setting, each with its best rate."
    tuned = methods_of(runs)
    choosing, crossed = (tuned[0].choosing, tuned[0].crossed) if tuned else (frozenset(), False)
    found = []
    for rates in by_learning_rate(runs).values():
        chosen = _with_all(choosing, rates) if choosing else {}
        method = Method(
            in_words(next(iter(rates.values()))[0].rule),
            chosen or rates,
            choosing if chosen or not crossed else frozenset(),
            crossed and bool(chosen),
        )
        found.append((method, method.best))
    return found


def face_to_face(
    runs: list[Run],  # of one setting
    one: str,  # a method in words
    other: str,  # another
) -> list[float]:  # points of top-1, a value for each seed that judges both
    "What one method ends above another, each at its best rate."
    judged = {
        method.name: method.judged(rate)
        for method, rate in sorted(at_best(runs), key=lambda found: len(found[0].judged(found[1])))
    }  # of rules with the same words that with most seeds
    return list(paired_differences(judged.get(other, {}), judged.get(one, {})).values())


def priced(
    runs: list[Run],  # of one setting
) -> list[Priced]:  # by bytes
    """The methods of a setting, each at its best rate, with the seeds that had no part in choosing it. One without such
    seeds is left out, and one that was tried at another rate alone than its strategy's best."""
    found, methods = [], [(method, rate, method.rates[rate][0]) for method, rate in at_best(runs)]
    suits: dict[str, set[float]] = {}  # strategy -> best rates in full precision
    for method, rate, first in methods:
        if len(method.rates) > 1 and first.rule["wire"] == "fp32":
            suits.setdefault(first.rule["strategy"], set()).add(rate)
    for method, rate, first in methods:
        if len(method.rates) == 1 and rate not in suits.get(first.rule["strategy"], {rate}):
            continue
        if (top1 := list(method.judged(rate).values())) and "bytes_sent" in first.record:
            found.append(Priced(method.name, first.rule["strategy"], sent_a_weight(first), top1))
    return sorted(found, key=lambda p: p.sent)


def front(
    methods: list[Priced],  # by bytes, as `priced` gives
) -> list[Priced]:  # by bytes
    "Those that end higher than every method that sends as little or less."
    best = []
    for method in sorted(methods, key=lambda p: (p.sent, -np.mean(p.top1))):
        if not best or np.mean(method.top1) > np.mean(best[-1].top1):
            best.append(method)
    return best


def front_sentence(
    runs: list[Run],  # of one setting
) -> str:
    "The methods of the front, from the fewest bytes on."
    best = front(priced(runs))
    *rest, last = [f"{m.name} ({m.sent:.2g} bytes a weight and step, {np.mean(m.top1):.1f} %)" for m in best]
    plain = [] if any(m.name == "All-Reduce" for m in best) else face_to_face(runs, "All-Reduce", best[-1].name)
    beside = (
        f" All-Reduce in full precision ends {points(*_size(plain), '')} points "
        f"{'below' if np.mean(plain) < 0 else 'above'} the last of them."
        if len(plain) >= FEWEST
        else ""
    )
    return (
        f"No other method ends higher and sends as little: {', '.join(rest)}{' and ' * bool(rest)}{last}.{beside} "
        "Neighbours whose intervals overlap may change places."
    )


def draw_front(
    runs: list[Run],  # of one setting
) -> Figure:
    "Final top-1 against bytes a weight and step: a dot a method, a bar its 95 % interval, a line the front."
    methods = priced(runs)
    fig = Figure(figsize=(8.5, 4.6), layout="constrained")
    ax = fig.add_subplot()
    colours = colours_of({m.name: m.strategy for m in methods})
    at, dots = 0.0, []
    for method in methods:
        colour = colours[method.name]
        mean, half = interval(method.top1)
        at = max(method.sent, 1.06 * at)  # those that send the same side by side
        ax.errorbar(at, mean, yerr=0 if np.isnan(half) else half, fmt="o", ms=6, capsize=3, color=colour)
        dots.append((at, mean, method.name, colour))
    best = front(methods)
    ax.step([m.sent for m in best], [np.mean(m.top1) for m in best], where="post", color="0.5", lw=1, ls="--", zorder=0)
    ax.set(
        xscale="log",
        xlabel="bytes sent by a worker, for a weight and step, logarithmic",
        ylabel="validation top-1 at the end (%)",
    )
    ax.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    ax.xaxis.set_major_formatter("{x:g}")
    ax.minorticks_off()
    ax.set_xlim(0.8 * dots[0][0], 2 * dots[-1][0])  # room for the last names
    ax.grid(alpha=0.3)
    fig.draw_without_rendering()  # the axes have their place now
    _name_dots(ax, dots)
    return fig


def _name_dots(ax: Axes, dots: list[tuple[float, float, str, str]]) -> None:  # x, y, name and colour, by x
    "Name dots to their right, those of neighbours one below the other."
    runs = [[dots[0]]]
    for dot in dots[1:]:
        runs[-1].append(dot) if dot[0] < 1.5 * runs[-1][-1][0] else runs.append([dot])
    height = cast(Figure, ax.get_figure()).get_size_inches()[1] * ax.get_position().height * 72  # points
    for run in runs:
        at = [ax.transAxes.inverted().transform(ax.transData.transform(dot[:2])) for dot in run]
        for (*_, name, colour), (x, y), place in zip(run, at, spread_out([y for _, y in at], 11 / height)):
            ax.annotate(
                name,
                (x, y),
                (at[-1][0] + 0.015, place),
                xycoords="axes fraction",
                textcoords="axes fraction",
                fontsize=8,
                color=colour,
                va="center",
                zorder=4,
                bbox={"fc": "white", "ec": "none", "pad": 0.5, "alpha": 0.8},
                arrowprops={
                    "arrowstyle": "-",
                    "relpos": (0, 0.5),
                    "color": colour,
                    "lw": 0.6,
                    "alpha": 0.6,
                    "shrinkA": 0,
                    "shrinkB": 3,
                },
            )
