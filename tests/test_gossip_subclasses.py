"""A subclass of Gossip behaves alike with real and simulated workers, or is refused."""

import unittest
from functools import partial

import pytest
import torch.distributed as dist
from device_fixture import Results
from loguru import logger
from rule_runs import WORKERS, assert_agree, cases_of, train

from rscd_nb.algorithms.gossip import Gossip

pytestmark = pytest.mark.slow


class Counting(Gossip):
    def update(self, bucket):
        bucket.memory["counts"] = [bucket.memory.get("counts", [0])[0] + 1]
        for p in bucket.params:
            p.grad.div_(bucket.memory["counts"][0])
        super().update(bucket)


class Second(Gossip):
    def mix(self, bucket):
        super().mix(bucket)
        if second := getattr(bucket, "second", None):
            second.wait()

    def send(self, bucket):
        super().send(bucket)
        self.latest = bucket.second = bucket.exchange.start(-bucket.flat, bucket.pending.group, bucket.channel + 1)


class Blocking(Gossip):
    def send(self, bucket):
        super().send(bucket)
        self.mix(bucket)


class Collective(Gossip):
    def finish(self):
        super().finish()
        dist.all_reduce(self.buckets[0].flat)


def warnings_of(keys, device):
    logger.add((lines := []).append, level="WARNING")
    train(keys, 3, device)
    return " ".join(lines)


def own(name, **keys):
    return dict(strategy=f"{__file__}:{name}", bucket_mb=1e-4, **keys)


class Subclasses(unittest.TestCase):
    def test_state_and_traffic(self):
        cases = cases_of({name: (own(name), 3) for name in ("Counting", "Second")})
        real, simulated = (Results("cpu", cases, workers) for workers in (WORKERS, 1))
        for name in ("Counting", "Second"):
            assert_agree(name, real, simulated)
        self.assertEqual(real["Second"][0]["metrics"]["bytes_sent"], 2 * real["Counting"][0]["metrics"]["bytes_sent"])

    def test_what_cannot_be_simulated(self):
        for keys in (own("Blocking"), own("Blocking", topology="complete"), own("Collective")):
            with self.subTest(**keys), self.assertRaisesRegex(AssertionError, "UserError.*UpdateRule"):
                Results("cpu", {"run": partial(train, keys, None)}, 1)["run"]

    def test_only_unsaved_state_is_reported(self):
        options = [dict(correct_noise=True, order="atc"), dict(precision="fp16", full_sync_steps=2)]
        options += [dict(second_moment="sketched", wire="lowrank")]
        cases = {str(keys): partial(warnings_of, own("Counting", **keys)) for keys in options}
        results = Results("cpu", cases | {"unsaved": partial(warnings_of, own("Second"))}, 1)
        self.assertEqual([results[name] for name in cases], [[""]] * len(cases))
        self.assertIn("attributes latest of Second", results["unsaved"][0])
