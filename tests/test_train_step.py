"""The training chapter's `train_step` takes the step itself, for real and for simulated workers."""

import inspect
import unittest
from unittest.mock import Mock, patch

import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

from rscd_nb.algorithms.gossip import Gossip
from rscd_nb.algorithms.registry import STRATEGIES
from rscd_nb.algorithms.simulate import make_workers
from rscd_nb.config import TrainConfig
from rscd_nb.distributed.process_group import World, process_group
from rscd_nb.training.train import train_step

SETTINGS = [
    dict(strategy="allreduce"),
    dict(strategy="gossip"),
    dict(strategy="allreduce", simulate=4),
    dict(strategy="allreduce", simulate=4, wire="int4"),
    dict(strategy="allreduce", simulate=4, sync_every=2, sync_epochs=0),
    dict(strategy="gossip", simulate=4),
    dict(strategy="gossip", simulate=4, full_sync_steps=2),
    dict(strategy="gossip", simulate=4, order="atc", rounds_per_step=2),
    dict(strategy="gossip", simulate=4, between="machines", workers_per_node=2),
    dict(strategy="diloco", simulate=4, sync_every=2),
    dict(strategy="decent-dp", simulate=4),
]


def weights(parallel) -> torch.Tensor:
    return torch.stack([parameters_to_vector(model.parameters()) for model in parallel.models])


def batch() -> tuple[torch.Tensor, torch.Tensor]:
    return torch.linspace(0, 999, 24 * 192).sin().view(24, 3, 8, 8), torch.arange(24) % 5


def loss_of_step(parallel, step=train_step) -> float:
    step(parallel, *batch(), log := Mock())
    return log.step.call_args.args[0].item()


class TrainStep(unittest.TestCase):
    def setUp(self):
        self.world = self.enterContext(process_group(World.from_env("cpu")))

    def workers(self, **settings):
        torch.manual_seed(0)
        model = nn.Sequential(nn.BatchNorm2d(3), nn.Flatten(), nn.Dropout(), nn.Linear(192, 5))
        cfg = TrainConfig(crop=8, accumulate=3, weight_decay=0, warmup_epochs=0, **settings)
        return make_workers(model, cfg, 10, self.world)

    def test_backward_is_within_three_frames(self):
        backward, depths = torch.Tensor.backward, []

        def spy(loss):
            depths.append([frame.function for frame in inspect.stack(0)].index("train_step"))
            backward(loss)

        for settings in SETTINGS:
            parallel = self.workers(**settings)
            depths.clear()
            with self.subTest(**settings), patch.object(torch.Tensor, "backward", spy):
                loss_of_step(parallel)
                self.assertEqual(len(depths), 3 * parallel.workers)
                self.assertLessEqual(max(depths), 3)  # `train_step` included

    def test_equals_train_batch(self):
        """Benchmarks and the tests against the reference implementation call `train_batch`."""
        for settings in [*SETTINGS, dict(strategy="gossip", simulate=4, precision="fp16")]:
            with self.subTest(**settings):
                first = self.workers(**settings)
                losses = [loss_of_step(first) for _ in range(4)]
                second = self.workers(**settings)
                self.assertEqual([second.train_batch(*batch()).item() for _ in range(4)], losses)
                self.assertTrue(torch.equal(weights(first), weights(second)))

    def test_an_edit_reaches_every_update(self):
        clip = "nn.utils.clip_grad_norm_(worker.parameters, 0.0); worker.finish()"
        exec(inspect.getsource(train_step).replace("worker.finish()", clip), edited := dict(train_step.__globals__))
        for settings in SETTINGS:
            for step, stays in ((train_step, False), (edited["train_step"], True)):
                with self.subTest(**settings, stays=stays):
                    before = weights(parallel := self.workers(**settings))
                    for _ in range(4):
                        loss_of_step(parallel, step)
                    self.assertEqual(torch.allclose(weights(parallel), before), stays)

    def test_overrides_are_called(self):
        calls = []

        class OwnBatch(Gossip):
            def train_batch(self, images, labels):
                calls.append(self)
                return super().train_batch(images, labels)

        class OwnStep(Gossip):
            def step(self, loss):
                calls.append(self)
                super().step(loss)

        for strategy, per_worker in ((OwnBatch, 1), (OwnStep, 3)):
            for simulate in (0, 4):
                calls.clear()
                with self.subTest(strategy.__name__, simulate=simulate), patch.dict(STRATEGIES, gossip=strategy):
                    loss_of_step(parallel := self.workers(strategy="gossip", simulate=simulate))
                    self.assertEqual((len(calls), parallel.steps), (per_worker * parallel.workers, 1))
