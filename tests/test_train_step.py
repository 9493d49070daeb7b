"""Edits of the training and engine chapters reach configured runs, with real and with simulated workers."""

import inspect
import re
import unittest
from contextlib import ExitStack, closing
from textwrap import indent
from unittest.mock import Mock, patch

import nbformat
import pytest
import torch
from edited import edited as chapter_edit
from suite import ROOT
from torch import nn
from torch.nn.utils import parameters_to_vector

from rscd_nb.algorithms.gossip import Gossip
from rscd_nb.algorithms.registry import STRATEGIES
from rscd_nb.algorithms.simulate import make_workers
from rscd_nb.config import TrainConfig
from rscd_nb.core import UserError
from rscd_nb.distributed import engine
from rscd_nb.distributed.comm.process_group import World, process_group
from rscd_nb.jobs.launch import run_workers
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


def edited(line: str):
    """`train_step` with a line before `worker.finish()`."""
    source = inspect.getsource(train_step).replace("worker.finish()", f"{line}; worker.finish()")
    exec(source, names := dict(inspect.unwrap(train_step).__globals__))
    return names["train_step"]


def trained(world: World, settings: dict, line: str = "pass") -> torch.Tensor:
    """How far four steps of SGD move the replicas of this process, one row each. The model fills two buckets."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Flatten(), nn.Linear(192, 1400), nn.Tanh(), nn.Linear(1400, 200))
    cfg = TrainConfig(crop=8, optimizer="sgd", lr=0.1, weight_decay=0, warmup_epochs=0, sync_epochs=0, **settings)
    images, labels = (t.chunk(world.size)[world.rank] for t in batch())
    with closing(make_workers(model, cfg, 10, world)) as parallel:
        before, step = weights(parallel), edited(line)
        for _ in range(4):
            step(parallel, images, labels, Mock())
        parallel.finish_pending()
        return (weights(parallel) - before).detach()


class TrainStep(unittest.TestCase):
    def setUp(self):
        self.world = self.enterContext(process_group(World.from_env("cpu")))

    def workers(self, **settings):
        torch.manual_seed(0)
        model = nn.Sequential(nn.BatchNorm2d(3), nn.Flatten(), nn.Dropout(), nn.Linear(192, 5))
        cfg = TrainConfig(crop=8, accumulate=3, weight_decay=0, warmup_epochs=0, **settings)
        return make_workers(model, cfg, 10, self.world)

    @pytest.mark.slow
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

    @pytest.mark.slow
    def test_an_edit_reaches_every_update(self):
        clipped = edited("nn.utils.clip_grad_norm_(worker.parameters, 0.0)")
        for settings in SETTINGS:
            for step, stays in ((train_step, False), (clipped, True)):
                with self.subTest(**settings, stays=stays):
                    before = weights(parallel := self.workers(**settings))
                    for _ in range(4):
                        loss_of_step(parallel, step)
                    self.assertEqual(torch.allclose(weights(parallel), before), stays)

    def test_configured_runs_call_the_engine_chapter(self):
        methods = [
            "before_update",
            "after_update",
            "is_due",
            "mix",
            "update",
            "send",
            "finish_rounds",
            "another_round",
            "arriving",
        ]
        methods += ["mix_all", "may_wait", "before_forward", "layer_by_layer"]
        places = [(engine.GossipEngine, name) for name in methods]
        places += [(engine, name) for name in ("send_weights", "mix_weights", "move_to_mean")]
        with ExitStack() as stack:
            spies = {
                name: stack.enter_context(patch.object(owner, name, autospec=True, side_effect=getattr(owner, name)))
                for owner, name in places
            }
            trained(self.world, dict(strategy="gossip", simulate=2, order="atc", rounds_per_step=2, bucket_mb=1))
        self.assertEqual([name for name, spy in spies.items() if not spy.called], [])

    @pytest.mark.slow
    def test_suggested_edit_of_the_mixing_reaches_every_format(self):
        """With a limit of zero nothing is mixed, so the format, the group and the mixing weight have no effect."""
        cells = nbformat.read(ROOT / "nbs/distributed/engine.ipynb", 4).cells
        (lines,) = re.findall(r"(?s)```python\n(before = .*?)```", "\n".join(cell.source for cell in cells))
        last = inspect.getsource(engine.move_to_mean).splitlines()[-1]
        cases = [dict(wire=wire) for wire in ("fp32", "bf16", "int2", "lowrank")] + [dict(topology="complete")]

        def moves(settings):
            return trained(self.world, dict(strategy="gossip", simulate=4, **settings))

        with chapter_edit(engine.move_to_mean, last, indent(lines.replace("0.01", "0"), "    ")):
            alone, *others = map(moves, cases)
            with chapter_edit(engine.mix_weights, "fraction = 1.0", "fraction = 2 / 3"):
                others.append(moves(dict(wire="int2")))
        self.assertEqual([torch.equal(other, alone) for other in others], [True] * len(cases))
        self.assertFalse(torch.equal(moves(cases[0]), alone))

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


CLIP = "nn.utils.clip_grad_norm_(worker.parameters, 0.01)"
LATE = f"worker.steps > 2 and {CLIP}"
READ = "[p.grad.norm() for p in worker.model.parameters()]"
ZEROS = [
    "[p.grad.data.clamp_(0, 0) for p in worker.model.parameters()]",
    "[setattr(p, 'grad', torch.zeros_like(p)) for p in worker.parameters]",
    "worker.model.zero_grad()",
]
IN_BACKWARD = [  # these update during the backward pass
    dict(strategy="decent-dp", bucket_mb=1),
    dict(strategy="gossip", bucket_mb=1, order="atc"),
    dict(strategy="gossip", sync_every=2),
    dict(strategy="diloco", sync_every=2, fragments=2),
]
IN_FINISH = [
    dict(strategy="allreduce"),
    dict(strategy="allreduce", wire="int4"),
    dict(strategy="allreduce", precision="fp16"),
    dict(strategy="allreduce", sync_every=2),
    dict(strategy="decent-dp"),
    dict(strategy="gossip", full_sync_steps=2),
    dict(strategy="gossip", precision="fp16", accumulate=2),
    dict(strategy="gossip", sync_every=2, overlap=1),
    dict(strategy="gossip", between="machines", workers_per_node=2),
]
WITH_ENGINE = [settings for settings in IN_BACKWARD + IN_FINISH if settings["strategy"] in ("gossip", "diloco")]


def zeroing(method: str):
    """Edit an engine's method: `before_update` ends by zeroing the gradients, `after_update` the parameters."""
    original = getattr(engine.GossipEngine, method)

    def edit(self, buckets, *args, **kwargs):
        original(self, buckets, *args, **kwargs)
        for p in (p for bucket in buckets for p in bucket.params):
            (p.grad if method == "before_update" else p.data).zero_()

    return patch.object(engine.GossipEngine, method, edit)


def edits(simulate: int = 0) -> dict:
    """Train with each edit, as one of two real workers or as two simulated ones. Returns results by setting."""
    torch.set_num_threads(1)
    found = {}
    with process_group(World.from_env("cpu")) as world:

        def run(settings, line="pass", **more):
            return trained(world, settings | more | {"simulate": simulate}, line)[0]

        for settings in IN_BACKWARD + IN_FINISH:
            found[str(settings)] = result = {"clipped": run(settings, CLIP)}
            if settings["strategy"] != "decent-dp":
                result["clip_norm"] = run(settings, clip_norm=0.01)
            if settings in IN_BACKWARD or "precision" in settings:
                result["same after reading"] = torch.equal(run(settings, READ), run(settings))
            if settings in IN_BACKWARD:
                result["moved by zeros"] = max(run(settings, line).norm().item() for line in ZEROS)
                try:
                    run(settings, LATE)
                except UserError as e:
                    result["late"] = str(e)
            if settings in WITH_ENGINE:
                with zeroing("before_update"):
                    result["moved by before_update"] = run(settings).norm().item()
                with zeroing("after_update"):
                    result["moved by after_update"] = run(settings).norm().item()
    return found


@pytest.mark.slow
class Edits(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.real, cls.simulated = run_workers(edits, 2)[0], edits(simulate=2)

    def results(self, some: list[dict], key: str) -> list:
        return [found[str(settings)][key] for settings in some for found in (self.real, self.simulated)]

    def assertClose(self, a: torch.Tensor, b: torch.Tensor):
        self.assertLess((a - b).norm(), 0.01 * b.norm())

    def test_clipping_takes_effect(self):
        for settings, real in self.real.items():
            with self.subTest(settings):
                self.assertTrue(1e-3 < real["clipped"].norm() < 0.03)  # four steps of 0.1 * 0.01, with momentum
                if "clip_norm" in real:
                    self.assertClose(real["clipped"], real["clip_norm"])
                self.assertClose(real["clipped"], self.simulated[settings]["clipped"])

    def test_other_edits_take_effect(self):
        self.assertEqual(set(self.results(IN_BACKWARD, "moved by zeros")), {0})

    def test_reading_changes_no_bit(self):
        in_fp16 = [settings for settings in IN_FINISH if "precision" in settings]
        self.assertEqual(set(self.results(IN_BACKWARD + in_fp16, "same after reading")), {True})

    def test_an_edit_that_comes_too_late_is_an_error(self):
        """This also shows that unedited steps update during the backward pass."""
        for message in self.results(IN_BACKWARD, "late"):
            self.assertIn("train.clip_norm", message)

    def test_engine_edits_take_effect(self):
        self.assertEqual(set(self.results(WITH_ENGINE, "moved by before_update")), {0})
        self.assertGreater(min(self.results(WITH_ENGINE, "moved by after_update")), 20)  # the initial weights' norm
