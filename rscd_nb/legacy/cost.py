"""Step times of the built-in methods in closed form. The package uses `rscd_nb.clock` instead."""

import math
from collections.abc import Iterable
from functools import cache
from typing import NamedTuple, cast

import matplotlib.pyplot as plt
import numpy as np
import torch
from matplotlib.axes import Axes

from rscd_nb.algorithms.allreduce import BUCKET_MB, FIRST_MB, ROUNDED, powersgd_bytes, ring_factor
from rscd_nb.clock.cluster import Link, Machines
from rscd_nb.config import SHARED, TrainConfig
from rscd_nb.core import UserError, is_own
from rscd_nb.distributed.compression import BLOCK, WIRES, Quantized
from rscd_nb.distributed.methods import HIERARCHICAL_BUCKET_MB
from rscd_nb.distributed.replica.options import rounds_for
from rscd_nb.distributed.topology import make_topology
from rscd_nb.methods import display_names, line_styles
from rscd_nb.models.resnet50 import make_model

__all__ = [
    "BACKWARD", "BITS", "ERROR", "LOW", "KNOWN", "RULES", "Link", "Machines", "Traffic", "traffic_of", "message_bytes",
    "times_sent", "message_from", "exchange_seconds", "round_seconds", "waited_for", "inside_seconds", "step_seconds",
    "rho", "on_ethernet", "over_rho", "draw_rho",
]  # fmt: skip

BACKWARD = 2 / 3  # the backward pass's share of the compute time


BITS = {"fp32": 32, "bf16": 16} | {
    name: cast(type[Quantized], WIRES[name]).bits + 2 * 8 / BLOCK for name in ROUNDED
}  # of a weight in a message, with its share of a block's scale


class Traffic(NamedTuple):
    "The sending of a method."

    topology: str  # "complete" where all workers take part
    sums: bool  # True if groups of three or more sum, False if they gather
    every: int  # steps between two exchanges of the same weight
    hides: str  # behind the "backward" pass, the whole "step", or "nothing"
    bucket_mb: float  # MiB of a message; inf: one for all
    parts: int = 1  # exchanges into which one is divided, at different steps
    in_turn: int = 1  # collectives of an exchange, each of which waits for the one before
    swaps: bool = False  # True if a pair swaps its messages; False if it sums them, in two turns
    steps: int = 1  # that an exchange has to arrive, if it hides behind steps
    first_mb: float = math.inf  # MiB of the first message, if it is smaller than the others
    rounds: int = 1  # exchanges of a weight in a step, of which only the first hides; 0: as `rounds_for` has it
    inside: float = 0  # gradients that a machine's workers average, in messages; 0: each worker sends for itself


def traffic_of(
    rule: dict,  # settings of a method, as in `bench.METHODS` or `Run.rule`; those that lack have their defaults
) -> Traffic | None:  # None: it sends nothing
    "The sending of a method; a strategy of the user's is taken for gossip."
    strategy, wire, every = rule["strategy"], rule.get("wire", "fp32"), rule.get("sync_every", 1)
    if strategy == "none":
        return None
    if every == "auto":
        raise UserError(
            "train.sync_every auto has no forecast, because it follows its link; "
            "set sync_every and overlap to the values in the run's log."
        )
    if strategy == "ddp-machines" and wire not in ROUNDED:  # DDP's buckets, in bf16
        return Traffic("complete", True, 1, "backward", BUCKET_MB / 2, swaps=True, first_mb=FIRST_MB / 2, inside=2)
    of_fp32 = BITS.get(wire, 32) / 32  # buckets are filled by weights, and a message of few bits is smaller
    of_machines = strategy == "ddp-machines" or rule.get("between") == "machines"
    if (
        strategy in ("allreduce", "ddp-machines") and (of_machines or wire in ROUNDED) and not rule.get("gathers")
    ):  # hierarchical All-Reduce
        return Traffic(
            "complete",
            True,
            1,
            "backward",
            of_fp32 * (rule.get("bucket_mb") or HIERARCHICAL_BUCKET_MB),
            swaps=True,
            inside=of_machines / of_fp32,
        )
    if strategy == "allreduce":
        bucket = math.inf if wire == "lowrank" else of_fp32 * (rule.get("bucket_mb") or BUCKET_MB)
        first = math.inf if wire == "lowrank" or rule.get("bucket_mb") else of_fp32 * FIRST_MB
        in_turn = (
            3 if wire == "lowrank" else 1
        )  # torch's PowerSGD: what is not compressed, then the left factors, then the right
        return Traffic(
            "complete",
            wire not in ROUNDED,
            every,
            "backward" if every == 1 else "nothing",
            bucket,
            in_turn=in_turn,
            first_mb=first,
        )
    sums = wire == "fp32" if is_own(wire) or wire in WIRES else False
    if strategy == "diloco":
        overlap = rule.get("overlap", 0)
        return Traffic(
            "complete",
            sums,
            every,
            "step" if overlap else "nothing",
            math.inf,
            rule.get("fragments", 1),
            swaps=True,
            steps=max(1, overlap),
            inside=of_machines / of_fp32,
        )
    just_in_time, rounds = rule.get("order") == "atc" and not rule.get("overlap"), rule.get("rounds_per_step", 1)
    inside = 1 / of_fp32 if rule.get("between") == "machines" else 0
    return Traffic(
        rule.get("topology") or "one-peer-exp",
        sums,
        every,
        "backward" if just_in_time else "step",
        of_fp32 * (rule.get("bucket_mb") or math.inf),
        1 if strategy == "decent-dp" else every,
        swaps=strategy != "decent-dp",
        steps=max(1, rule.get("overlap", 0)),
        rounds=0 if rounds == "auto" else rounds,
        inside=inside,
    )


_ALLREDUCE = cast(Traffic, traffic_of({"strategy": "allreduce"}))


def _with_rounds(traffic: Traffic, workers: int, per_node: int) -> Traffic:
    "With a number of rounds, if that depends on the workers."
    if traffic.rounds:
        return traffic
    replicas = (math.ceil(workers / per_node), 1) if traffic.inside else (workers, per_node)
    return traffic._replace(rounds=rounds_for(make_topology(traffic.topology, *replicas)))


def message_bytes(
    rule: dict,  # settings of a method
    parameters: int,  # weights of the model
) -> float | None:  # None: it cannot be told from these
    "Size of a message that holds the whole model, or its whole gradient."
    wire = rule.get("wire", "fp32")
    wire = "bf16" if rule.get("strategy") == "ddp-machines" and wire not in ROUNDED else wire
    return parameters * BITS[wire] / 8 if wire in BITS and rule.get("second_moment") not in SHARED else None


def times_sent(
    traffic: Traffic,  # of a method
    workers: int,  # in all
    per_node: int,  # on each node
) -> float:
    "Messages that a worker sends in the exchanges of a step, on average over the topology's rounds."
    traffic = _with_rounds(traffic, workers, per_node)
    if traffic.inside and workers % per_node:  # unlike machines, which meet in pairs
        return traffic.rounds
    if traffic.inside:  # one worker sends for a machine
        workers, per_node = workers // per_node, 1
    rounds = make_topology(traffic.topology, workers, per_node).require_groups("a forecast").rounds
    return (
        traffic.rounds
        * sum(len(g) * _factor(len(g), traffic.sums) for groups in rounds for g in groups)
        / workers
        / len(rounds)
    )


def _factor(members: int, sums: bool) -> float:
    return ring_factor(members) if sums or members < 3 else members - 1


def message_from(
    rule: dict,  # settings of a method
    sent: float,  # bytes that a worker sent a step, on average
    workers: int,  # in all, at the time
    per_node: int,  # on each node, at the time
) -> float:  # bytes
    "Size of a whole message, from the bytes that were counted."
    traffic = cast(Traffic, traffic_of(rule))
    return sent * traffic.every / (times_sent(traffic, workers, per_node) or 1)  # a single machine sends nothing


@cache
def _rounds(topology: str, workers: int, per_node: int) -> tuple[frozenset[tuple[int, int]], ...]:
    "For each round: sizes of groups with the number of streams that share their busiest link, 0 inside a node."
    found = []
    for groups in make_topology(topology, workers, per_node).require_groups("a forecast").rounds:
        nodes = [{rank // per_node for rank in group} for group in groups]
        streams = [0] * (workers // per_node)
        for touched in nodes:
            for node in touched if len(touched) > 1 else ():
                streams[node] += 1
        found.append(
            frozenset(
                (len(g), max(streams[k] for k in touched) if len(touched) > 1 else 0)
                for g, touched in zip(groups, nodes)
                if len(g) > 1
            )
        )
    return tuple(found)


def exchange_seconds(
    machines: Machines,  # whose links are used
    traffic: Traffic,  # how a group exchanges
    message: float,  # bytes of each member
    members: int,  # of the group
    streams: int,  # groups that share a node's link; 0: inside a node
) -> float:
    "Seconds of one exchange: of a pair, a ring (Patarasuk and Yuan 2009), or a double tree (Sanders et al. 2009)."
    link = machines.between if streams else machines.within
    a_byte = max(streams, 1) / link.bandwidth * (2 if machines.half_duplex and streams else 1)
    if members == 2 and traffic.swaps:
        return link.latency + message * a_byte
    turns = 2 * (members - 1) if traffic.sums else members - 1
    ring = math.hypot(traffic.in_turn * turns * link.latency, _factor(members, traffic.sums) * message * a_byte)
    if not (machines.tree and traffic.sums and members > 2):
        return ring
    return min(ring, traffic.in_turn * 2 * math.ceil(math.log2(members)) * link.latency + 2 * message * a_byte)


def round_seconds(
    machines: Machines,  # whose links are used
    traffic: Traffic,  # who meets whom
    message: float,  # bytes of each worker
) -> list[float]:
    "Seconds of the slowest exchange in each round of the topology."
    rounds = (
        _rounds(traffic.topology, machines.nodes, 1)
        if traffic.inside
        else _rounds(traffic.topology, machines.workers, machines.per_node)
    )
    return [
        max((exchange_seconds(machines, traffic, message, *group) for group in groups), default=0.0)
        for groups in rounds
    ]


def waited_for(
    wire: float,  # seconds that all messages together take
    backward: float,  # seconds of the backward pass
    buckets: int,  # of equal size
) -> float:
    "Seconds from the end of the backward pass until the last bucket has arrived."
    done = 0.0
    for k in range(1, buckets + 1):
        done = max(done, backward * k / buckets) + wire / buckets
    return done - backward


def inside_seconds(
    machines: Machines,  # of several workers
    traffic: Traffic,  # between them
    message: float,  # bytes of a whole one
) -> float:
    "Seconds per step that a machine's workers wait for their gradients, and for the message that the first passes on."
    if not traffic.inside or machines.per_node == 1:
        return 0.0
    whole = traffic.inside * message
    ring = exchange_seconds(machines, _ALLREDUCE, whole, machines.per_node, 0)
    passed_on = machines.within.latency + message / machines.within.bandwidth
    return (
        waited_for(ring, BACKWARD * machines.compute, math.ceil(whole / 2**20 / BUCKET_MB))
        + passed_on * traffic.rounds / traffic.every
    )


def step_seconds(
    rule: dict,  # settings of a method
    machines: Machines,  # on which it runs
    message: float,  # bytes of a whole message, see `message_bytes` and `message_from`
    work: float = 0.0,  # seconds of coding, copying and mixing
) -> float:
    "Seconds a step of a method, on average over exchanges and rounds."
    traffic = traffic_of(rule)
    if not traffic:
        return machines.compute + work
    traffic = _with_rounds(traffic, machines.workers, machines.per_node)
    rounds = round_seconds(machines, traffic, message / traffic.parts)
    steps = [
        [rounds[(traffic.rounds * k + later) % len(rounds)] for later in range(traffic.rounds)]
        for k in range(len(rounds))
    ]
    return (
        sum(
            _with_exchange(machines.compute, first, traffic, message / traffic.parts) + sum(others)
            for first, *others in steps
        )
        / len(steps)
        + inside_seconds(machines, traffic, message)
        + work
    )


ERROR = 0.38  # nine of ten such times, without work, are off by less: against `rscd bench scaling`
LOW = {
    "All-Reduce": 0.13,
    "All-Reduce int2": 0.38,
    "Gossip fp32": 0.23,
    "Gossip int2": 0.14,
}  # and by so much they are too low in the median


def _with_exchange(compute: float, wire: float, traffic: Traffic, message: float) -> float:
    "Seconds a step if the exchanges of a round take `wire` seconds and send `message` bytes, each."
    if traffic.hides == "backward":
        buckets = 1 + math.ceil(
            max(0.0, message / 2**20 - min(traffic.first_mb, traffic.bucket_mb)) / traffic.bucket_mb
        )
        return compute + waited_for(wire, BACKWARD * compute, buckets)
    often = traffic.parts / traffic.every  # exchanges a step
    longer = max(0.0, wire - traffic.steps * compute) if traffic.hides == "step" else wire
    return compute + often * longer


def rho(
    machines: Machines,  # a cluster
    parameters: int,  # weights of the model
) -> float:
    "Time of All-Reduce's bytes, in full precision, over the time of computing."
    return max(round_seconds(machines, _ALLREDUCE, 4 * parameters)) / machines.compute


KNOWN: dict[str, tuple[Machines, int]] = {  # with the number of weights
    "ResNet-50, 16 A40, 10 Gbit/s": (Machines(0.060, 4, 4, Link(30e-6, 1.25e9), tree=True), 25_557_032),
    "ResNet-50, 16 A40, 25 Gbit/s": (Machines(0.060, 4, 4, Link(30e-6, 3.125e9), tree=True), 25_557_032),
    "ResNet-50, 16 A40, 100 Gbit/s": (Machines(0.060, 4, 4, Link(5e-6, 12.5e9), tree=True), 25_557_032),
    "1 B, 8 H100 sites, 1 Gbit/s": (Machines(1.0, 8, 1, Link(20e-3, 0.125e9), tree=True), 10**9),
}

RULES: dict[str, dict] = {
    "All-Reduce": {"strategy": "allreduce"},
    "All-Reduce bf16": {"strategy": "allreduce", "wire": "bf16"},
    "PowerSGD 4": {"strategy": "allreduce", "wire": "lowrank", "wire_rank": 4},
    "local SGD 8": {"strategy": "allreduce", "sync_every": 8},
    "Gossip fp32": {"strategy": "gossip"},
    "Gossip int2": {"strategy": "gossip", "wire": "int2"},
}


@cache
def _resnet50() -> list[torch.Size]:
    "Shapes of ResNet-50's parameters, with RSCD's 27 classes."
    return [p.shape for p in make_model(TrainConfig(model="resnet50"), 27).parameters()]


def _message(rule: dict, weights: float) -> float:
    "Bytes of a message, of a model whose matrices have ResNet-50's shapes."
    if rule.get("wire") != "lowrank":
        return message_bytes(rule, round(weights)) or 0.0
    return powersgd_bytes(_resnet50(), rule["wire_rank"]) * weights / sum(map(math.prod, _resnet50()))


def on_ethernet(
    per_node: int = 1,  # GPUs behind a machine's network card
    workers: int = 8,  # in all
    gbit: float = 10.0,  # speed of the network, Gbit/s
    compute: float = 0.03,  # seconds of computing a step
) -> dict[
    str, float
]:  # by the name of a method in RULES, and of Gossip int2 with so many rounds that it averages over all workers
    "A step of ResNet-50 as a multiple of computing alone, coding left out."
    machines = Machines(compute, workers // per_node, per_node, Link(30e-6, gbit * 1e9 / 8))
    weights, rounds = sum(map(math.prod, _resnet50())), math.ceil(math.log2(workers))
    rules = RULES | {
        f"Gossip int2 {rounds} rounds": RULES["Gossip int2"]
        | {"order": "atc", "bucket_mb": 4, "rounds_per_step": rounds}
    }
    return {name: step_seconds(rule, machines, _message(rule, weights)) / compute for name, rule in rules.items()}


def over_rho(
    rule: dict,  # settings of a method
    rhos: Iterable[float],  # values of rho
    workers: int = 16,  # machines with a worker each
) -> list[float]:  # a step's time as a multiple of computing
    "The curve of a method, without latency and work."
    parameters, sent = 25_000_000, times_sent(_ALLREDUCE, workers, 1)
    clusters = [Machines(1.0, workers, 1, Link(0.0, 4 * parameters * sent / r)) for r in rhos]
    return [step_seconds(rule, machines, _message(rule, parameters)) for machines in clusters]


def draw_rho() -> Axes:
    "Step time against rho for some methods, with one worker per machine. Dots are known settings."

    rhos = np.geomspace(0.01, 100, 200)
    ax = plt.subplots(figsize=(8, 4.6), layout="constrained", facecolor="white")[1]
    names, styles = display_names(RULES), line_styles([*RULES])
    colours = {name: style["color"] for name, style in styles.items()}
    for name, rule in RULES.items():
        curve = over_rho(rule, rhos)
        ax.plot(rhos, curve, lw=1.8, **styles[name])
        aside = {"Gossip fp32": 5, "All-Reduce bf16": -5}.get(name, 0)  # their curves meet
        ax.annotate(
            names[name],
            (rhos[-1], curve[-1]),
            (4, aside),
            textcoords="offset points",
            va="center",
            fontsize=8,
            color=colours[name],
            annotation_clip=False,
        )
    for name, known in KNOWN.items():
        machines, weights = known
        ax.axvline(rho(*known), color="0.5", lw=0.8, ls=":")
        for method, rule in RULES.items():
            ax.plot(
                rho(*known),
                step_seconds(rule, machines, _message(rule, weights)) / machines.compute,
                marker="o",
                ms=4,
                color=colours[method],
                mec="white",
                mew=0.5,
                zorder=4,
            )
        ax.annotate(
            name,
            (rho(*known), 0.97),
            (-3, 0),
            xycoords=("data", "axes fraction"),
            textcoords="offset points",
            rotation=90,
            va="top",
            ha="right",
            fontsize=7,
            color="0.3",
            bbox={"fc": "white", "ec": "none", "pad": 1, "alpha": 0.8},
        )
    ax.set(
        xscale="log",
        yscale="log",
        xlim=(rhos[0], rhos[-1]),
        ylim=(0.9, 1000),
        xlabel=r"$\rho$: gradient transfer time / compute time",
        ylabel="step time / compute time",
    )
    ax.grid(alpha=0.3)
    return ax
