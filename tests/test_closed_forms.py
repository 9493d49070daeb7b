"""The released closed forms of step times, under their released name."""

import math
from dataclasses import replace

from fastcore.test import test_close as check_close
from fastcore.test import test_eq as check_equal
from rscd_nb.benchmarks.cost import (
    BACKWARD,
    KNOWN,
    Link,
    Machines,
    draw_rho,
    message_bytes,
    message_from,
    on_ethernet,
    over_rho,
    rho,
    round_seconds,
    step_seconds,
    times_sent,
    traffic_of,
    waited_for,
)

from rscd_nb.benchmarks import cost

eight = Machines(0.1, nodes=8, per_node=1, between=Link(0.0, 1.25e9))


def test_traffic():
    check_equal(traffic_of({"strategy": "none"}), None)
    check_equal(traffic_of({"strategy": "allreduce", "wire": "int2"})[:4], ("complete", True, 1, "backward"))
    check_equal(
        traffic_of({"strategy": "gossip", "wire": "int2", "order": "atc", "bucket_mb": 4})[:5],
        ("one-peer-exp", False, 1, "backward", 4 * 2.125 / 32),
    )
    check_equal(
        traffic_of({"strategy": "diloco", "wire": "int4", "sync_every": 16, "fragments": 4, "overlap": 1})[2:],
        (16, "step", math.inf, 4, 1, True, 1, math.inf, 1, 0),
    )


def test_message_sizes():
    rounded = {"strategy": "allreduce", "wire": "int2"}
    check_equal(message_bytes(rounded, 10**6), 265625)  # two bits a weight, and two bytes for each 128
    check_close(message_from(rounded, 1.5 * message_bytes(rounded, 10**6), 4, 4), message_bytes(rounded, 10**6))
    check_close(
        [times_sent(traffic_of(rounded | more), 4, 2) for more in ({"gathers": True}, {"between": "machines"})], [3, 1]
    )
    check_close(times_sent(traffic_of({"strategy": "gossip", "order": "atc", "rounds_per_step": "auto"}), 16, 4), 2)
    check_close(times_sent(traffic_of({"strategy": "allreduce"}), 4, 4), 1.5)
    check_close(times_sent(traffic_of({"strategy": "gossip"}), 4, 2), 1)
    check_close(times_sent(traffic_of({"strategy": "gossip", "order": "atc", "rounds_per_step": 2}), 4, 2), 2)
    check_equal(message_bytes({"strategy": "gossip", "wire": "lowrank"}, 10**6), None)


def test_shared_links():
    check_equal(cost._rounds("one-peer-exp", 8, 2), (frozenset({(2, 0)}), frozenset({(2, 2)}), frozenset({(2, 2)})))
    check_equal(cost._rounds("complete", 8, 2), (frozenset({(8, 1)}),))
    check_equal(cost._rounds("alternating-exp-ring", 8, 4), (frozenset({(4, 0)}), frozenset({(8, 1)})))


def test_rounds():
    check_close(round_seconds(eight, traffic_of({"strategy": "allreduce"}), 100e6), [0.14])
    check_close(round_seconds(eight, traffic_of({"strategy": "gossip"}), 100e6), [0.08] * 3)
    check_close(
        round_seconds(replace(eight, nodes=2, per_node=4), traffic_of({"strategy": "gossip"}), 100e6),
        [0.01, 0.01, 0.32],
    )
    check_close(round_seconds(replace(eight, half_duplex=True), traffic_of({"strategy": "gossip"}), 100e6), [0.16] * 3)
    slow_start = replace(eight, nodes=1024, between=Link(1e-3, 1.25e9))
    assert (
        round_seconds(replace(slow_start, tree=True), traffic_of({"strategy": "allreduce"}), 1e6)[0]
        < round_seconds(slow_start, traffic_of({"strategy": "allreduce"}), 1e6)[0] / 50
    )


def test_buckets():
    gigabit = Machines(
        0.1, 4, 1, Link(30e-6, 0.125e9)
    )  # 1 Gbit/s; with DDP's default a small bucket is sent first, and one of 25 MiB hides nothing
    of_buckets = {
        mb: step_seconds({"strategy": "allreduce"} | ({"bucket_mb": mb} if mb else {}), gigabit, 4.9e6)
        for mb in (None, 3, 25)
    }
    check_equal(of_buckets[None], of_buckets[3])
    assert of_buckets[None] < of_buckets[25]


def test_steps():
    check_close(waited_for(1.0, 0.5, 1), 1.0)
    check_close(waited_for(0.4, 0.5, 100), 0.004)
    ddp, gossip = {"strategy": "allreduce"}, {"strategy": "gossip"}
    check_close(step_seconds({"strategy": "none"}, eight, 0), 0.1)
    check_close(step_seconds(gossip, eight, 100e6), 0.1)  # 0.08 s hide behind computing
    check_close(step_seconds(gossip, eight, 200e6), 0.16)
    check_close(
        step_seconds(gossip | {"order": "atc", "rounds_per_step": 3}, eight, 100e6), 0.1 + 3 * 0.08
    )  # one bucket, which hides behind nothing
    two_each = replace(eight, nodes=4, per_node=2)  # round 0 is inside a node, and always the first of three
    inside, *between = round_seconds(two_each, traffic_of(gossip), 100e6)
    check_close(
        step_seconds(gossip | {"order": "atc", "rounds_per_step": 3, "bucket_mb": 1}, two_each, 100e6),
        0.1 + waited_for(inside, BACKWARD * 0.1, 96) + sum(between),
        eps=1e-3,
    )
    check_close(step_seconds(ddp | {"sync_every": 4}, eight, 100e6), 0.1 + 0.14 / 4)
    four_each, of_machines = (
        replace(eight, nodes=2, per_node=4),
        gossip | {"between": "machines"},
    )  # whose network card carries one message, not four
    check_close(round_seconds(four_each, traffic_of(of_machines), 100e6), [0.08])
    check_equal(
        [
            times_sent(traffic_of(of_machines), 8, 4),
            times_sent(traffic_of(of_machines), 4, 3),
            message_from(of_machines, 0, 4, 4),
        ],
        [1, 1, 0],
    )
    assert 0.1 < step_seconds(of_machines, four_each, 100e6) < 0.12 < step_seconds(gossip, four_each, 100e6)
    by_machines = {"strategy": "ddp-machines"}  # half the bytes, once over the link
    check_close(round_seconds(four_each, traffic_of(by_machines), message_bytes(by_machines, 25_000_000)), [0.04])
    assert 0.1 < step_seconds(by_machines, four_each, 50e6) < step_seconds(ddp, four_each, 100e6)
    late = [
        step_seconds({"strategy": "diloco", "sync_every": 16, "overlap": steps}, eight, 500e6) for steps in (0, 1, 4, 8)
    ]  # 0.7 s of exchange, which has so many steps of 0.1 s
    check_close(late, [0.1 + max(0, 0.7 - steps * 0.1) / 16 for steps in (0, 1, 4, 8)])
    assert 0.1 + 0.14 - BACKWARD * 0.1 < step_seconds(ddp, eight, 100e6) < 0.24
    check_close(step_seconds(gossip, replace(eight, nodes=4096), 200e6), step_seconds(gossip, eight, 200e6))


def test_known_settings():
    at_known = {name: round(rho(*known), 2) for name, known in KNOWN.items()}
    check_equal(
        sorted(at_known, key=at_known.get)[::3], ["ResNet-50, 16 A40, 100 Gbit/s", "1 B, 8 H100 sites, 1 Gbit/s"]
    )


def test_rho():
    check_close(rho(eight, 25_000_000), 1.4)


def test_curves():
    check_close(over_rho({"strategy": "gossip"}, [15 / 8]), [1.0])  # a pair's message is 8 / 15 of All-Reduce's bytes
    assert over_rho({"strategy": "allreduce"}, [0.01])[0] < 1.02
    alone, pairs = on_ethernet(), on_ethernet(per_node=2)
    assert (
        alone["Gossip int2"]
        == 1
        < alone["PowerSGD 4"]
        < 1.2
        < alone["Gossip int2 3 rounds"]
        < 1.5
        < alone["Gossip fp32"]
        < alone["All-Reduce bf16"]
        < alone["All-Reduce"]
    ), alone
    assert pairs["Gossip fp32"] > pairs["All-Reduce bf16"], pairs  # two messages through one card
    assert draw_rho().lines
