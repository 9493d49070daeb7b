"""Update rules on more graphs, on GPUs, in mixed precision, and when their workers disagree."""

import unittest
from collections import Counter
from functools import partial

import pytest
import test_update_rules as quick
import torch
from device_fixture import Results, why_unavailable
from rule_runs import RULES, WORKERS, assert_agree, cases_of, train, weights_of

from rscd_nb.algorithms.update_rule import UpdateRule


@pytest.mark.nightly
class MoreGraphs(quick.OnRandomGraphs):
    seeds = range(len(RULES), 5 * len(RULES))


@unittest.skipIf(why_unavailable("cuda", WORKERS), why_unavailable("cuda", WORKERS))
class OnGpus(quick.OnRandomGraphs):
    kind, atol = "cuda", 1e-3


@unittest.skipIf(why_unavailable("pretend"), why_unavailable("pretend"))
class OnMockGpu(quick.OnRandomGraphs):
    """The mock ignores tags and queues its kernels as NCCL does, so a wrong order hangs or changes the weights."""

    kind, atol = "pretend", 1e-5

    def test_no_host_synchronization(self):
        for name in self.draws:
            self.assertEqual([result["waits"] for result in self.real[name]], [0] * WORKERS, name)

    def test_one_thread_launches_in_one_order(self):
        for name in self.draws:
            ranks = [result["launches"] for result in self.real[name]]
            self.assertEqual({thread for launches in ranks for thread, *_ in launches}, {"MainThread"})
            collectives = [[one for one in launches if one[2] not in ("send", "recv")] for launches in ranks]
            self.assertEqual(collectives, collectives[:1] * WORKERS)
            sends, receives = (Counter(on for r in ranks for _, on, op in r if op == kind) for kind in ("send", "recv"))
            self.assertEqual(sends, receives)


class Disagrees(UpdateRule):
    how: str = ""

    def before_forward(self, x):
        if (self.steps, self.rank, self.how) == (2, 1, "early"):
            self.mix(x)

    def step(self, x, g):
        match self.how if self.steps == 2 else "", self.rank:
            case "fewer", 1:
                return x
            case "size", 1:
                self.mix(x.repeat(2))
            case "kind", 1:
                self.exchange(x)
            case "pair", 0 | 1:  # the two agree, and have no other neighbor in this round
                self.average(x)
        return self.mix(x)


class OtherRuns(unittest.TestCase):
    def test_a_disagreement_names_the_step(self):
        for how in ("early", "fewer", "size", "kind", "pair"):
            keys = dict(strategy=f"{__file__}:Disagrees", params={"how": how})
            mock = [("pretend", WORKERS)] * (how == "size" and not why_unavailable("pretend"))
            for kind, workers in [("cpu", WORKERS), ("cpu", 1), *mock]:
                with self.subTest(how, kind=kind), self.assertRaisesRegex(AssertionError, "UserError.* in step 3: "):
                    Results(kind, {how: partial(train, keys, None)}, workers)[how]

    def test_mixed_precision(self):
        draws = {name: (dict(strategy="gossip", topology="star", precision=name), 3) for name in ("fp16", "bf16")}
        real, simulated = (Results("cpu", cases_of(draws), workers) for workers in (WORKERS, 1))
        for name in draws:
            assert_agree(name, real, simulated)

    def test_dpsgd_is_the_gossip_of_the_engine(self):
        names = ("gossip", "rscd_nb.algorithms.baselines.dpsgd:DPSGD")
        keys = dict(topology="complete", optimizer="sgd")
        results = Results("cpu", {name: partial(train, keys | {"strategy": name}, None) for name in names}, 1)
        torch.testing.assert_close(*(weights_of(results[name]) for name in names))
