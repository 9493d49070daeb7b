"""What `fit` leaves behind: after training, after a mistake in an edited function, and after Ctrl-C."""

import inspect
import signal
import tempfile
import threading
import time
import traceback
import unittest
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
from torch import nn

from rscd_nb.analysis.compare import outcomes
from rscd_nb.analysis.legends import run_labels
from rscd_nb.analysis.runs import load_runs
from rscd_nb.config import Config, DataConfig, TrainConfig
from rscd_nb.core import UserError
from rscd_nb.data.loader import eval_loader
from rscd_nb.data.synthetic import write_synthetic
from rscd_nb.jobs.launch import run_workers
from rscd_nb.jobs.run_names import find_run
from rscd_nb.training import train as chapter
from rscd_nb.training.run import Run
from rscd_nb.training.step_log import StepLog

STRATEGIES = ("allreduce", "gossip", "decent-dp", "diloco")
SMALL = dict(model="narrow_resnet", width=8, crop=16, val_resize=18, val_crop=16, bn_images=16, batch_size=16)
SMALL |= dict(epochs=2, warmup_epochs=0, lr=1e-2, device="cpu", wandb=False)
MISTAKES = (  # function, its line, the wrong line, part of the message
    ("train_step", "worker(x)", "worker(x.flatten())", "failed at"),
    ("train_step", "worker.backward(loss)", "worker.backward(los)", "NameError"),
    ("train_step", "log.step(parallel.batch_loss(losses))", "pass", "never called log.step"),
    ("train_epoch", "return metrics", "pass", "returned None"),
    ("train_epoch", "progress.finish_epoch()", "pass", "did not call progress.finish_epoch"),
    ("evaluate", "logits.topk(min(5, n_classes)", "logits.topk(99", "RuntimeError"),
    ("evaluate", '"top5":', '"top_5":', "returned no 'top5'"),
    ("evaluate", '"confusion": matrix', '"confusion": confusion', "as a tensor"),
    ("validate", "trainer.calibration_images()", "trainer.calibration_images", "TypeError"),
    ("validate", "trainer.report(model, train_metrics | scores)", "pass", "did not call trainer.report"),
    ("fit", "checkpointer.save()", "checkpointer.write()", "AttributeError"),
    ("train", "run.wrap(model)", "run.wrap()", "TypeError"),
)


def losses_of_models(configs: list[Config], folder: Path) -> list[tuple[float, float]]:
    """The validation loss of `model` after `fit`, and the record's: of new runs, and of the same when finished."""
    found = []
    for cfg in configs * 2:
        run = Run(cfg, folder / cfg.train.strategy)
        model, val = run.build_model(), run.plan.data.val
        record = chapter.fit(run, run.wrap(model))
        ((images, labels),) = eval_loader(cfg, val, np.arange(len(val)), len(val), run.world.device).epoch()
        found.append((nn.functional.cross_entropy(model(images), labels).item(), record["final"]["val_loss"]))
    return found


def edited(name: str, old: str, new: str):
    """A context in which a function of the chapter has another line."""
    source, original = inspect.getsource(getattr(chapter, name)), getattr(chapter, name)
    assert old in source, old
    exec(source.replace(old, new), vars(chapter))
    changed = getattr(chapter, name)
    setattr(chapter, name, original)
    return patch.object(chapter, name, changed)


class Fit(unittest.TestCase):
    """Short runs on 54 images."""

    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.data = DataConfig(root=write_synthetic(self.folder / "roads", train=54, val=27))

    def config(self, **settings) -> Config:
        return Config(data=self.data, train=TrainConfig(**SMALL | settings))

    @pytest.mark.slow
    def test_model_is_the_scored_one_with_simulated_workers(self):
        configs = [self.config(strategy=strategy, simulate=2, epochs=1) for strategy in STRATEGIES]
        torch.testing.assert_close(*zip(*losses_of_models(configs, self.folder)), atol=1e-5, rtol=0)

    @pytest.mark.slow
    def test_model_is_the_scored_one_on_every_real_worker(self):
        configs = [self.config(strategy=strategy, epochs=1) for strategy in STRATEGIES]

        def worker(folder):
            from runpy import run_path

            return run_path(__file__)["losses_of_models"](configs, folder)

        for losses in run_workers(worker, 2, self.folder):
            torch.testing.assert_close(*zip(*losses), atol=1e-5, rtol=0)

    @pytest.mark.slow
    def test_worker_of_a_finished_run_waits_until_its_peer_has_connected(self):
        cfg = self.config(strategy="gossip", epochs=1)

        def worker(folder):
            from rscd_nb.training import run

            chapter.train(cfg, folder)
            make_workers = run.make_workers

            def connect_slowly(*args):
                parallel = make_workers(*args)
                if torch.distributed.get_rank():
                    time.sleep(1)
                    (folder / "connected").touch()
                return parallel

            with patch.object(run, "make_workers", connect_slowly):
                chapter.train(cfg, folder)
            return (folder / "connected").exists()

        self.assertEqual(run_workers(worker, 2, self.folder / "run"), [True, True])

    @pytest.mark.slow
    def test_mistakes_name_their_function(self):
        for number, (name, old, new, part) in enumerate(MISTAKES):
            with self.subTest(name=name, part=part), edited(name, old, new):
                with self.assertRaises(UserError) as raised:
                    chapter.train(self.config(epochs=1), self.folder / str(number))
                self.assertRegex(str(raised.exception), f"^{name} in nbs/training/train.ipynb .*{part}")

    def test_edited_run_is_kept_apart(self):
        cfg, runs = self.config(epochs=1), self.folder / "runs"
        plain = chapter.train(cfg, first := find_run(cfg, 1, runs))
        with edited("train_step", "worker.backward(loss)", "worker.backward(-loss)"):
            with self.assertRaisesRegex(UserError, "train_step in nbs/training/train.ipynb has changed"):
                chapter.train(cfg, first)
            negated = chapter.train(cfg, second := find_run(cfg, 1, runs))
            self.assertEqual(chapter.train(cfg, second), negated)
        self.assertEqual((plain["edits"], list(negated["edits"])), ({}, ["training.train.train_step"]))
        self.assertNotEqual(plain["final"], negated["final"])
        self.assertEqual(chapter.train(cfg, find_run(cfg, 1, runs)), plain)
        self.assertRegex(" | ".join(run_labels([first, second])), r"code=as shipped \| code=edit_\w{6} \(train_step\)")
        self.assertEqual(outcomes(load_runs(runs))["seeds"].tolist(), [1, 1])

    @pytest.mark.slow
    def test_interrupt_is_short_leaves_no_threads_and_resumes(self):
        cfg, step = self.config(strategy="gossip", simulate=2), StepLog.step
        whole, threads = chapter.train(cfg, self.folder / "whole"), set(threading.enumerate())

        def interrupted_step(log, loss):
            if log.parallel.steps == 5:
                signal.default_int_handler(signal.SIGINT, None)
            step(log, loss)

        with patch.object(StepLog, "step", interrupted_step):
            try:
                chapter.train(cfg, self.folder / "interrupted")
            except KeyboardInterrupt as interrupt:
                error = interrupt  # with its traceback, as a kernel keeps it
        left = {thread for thread in threading.enumerate() if thread.name != "tqdm_monitor"}  # tqdm keeps its own
        self.assertLessEqual(left, threads)
        self.assertIn("resume from the last checkpoint", str(error))
        self.assertLess("".join(traceback.format_exception(error)).count("\n"), 25)
        self.assertEqual(len(vars(error)["_render_traceback_"]()), 1)
        self.assertEqual(chapter.train(cfg, self.folder / "interrupted")["final"], whole["final"])
