"""The workers of `rscd run` and `rscd compare` on a GPU: step times, and scripts that never call `set_device`."""

import itertools
import json
import os
import tempfile
import unittest
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from device_fixture import Results, why_unavailable
from tqdm import tqdm

from rscd_nb.launcher.progress import notes
from rscd_nb.scripts.compare import _trial_of
from rscd_nb.scripts.recorder import TrialRecorder
from rscd_nb.scripts.worker import Plan, _Watch, _watch_models

STEP, LAUNCH = 0.5, 0.005  # seconds that a step takes the GPU, and the host


@dataclass
class Queue:
    """A GPU that accepts `ahead` steps before it blocks the host."""

    ahead: int
    now: float = 0.0
    ends: list[float] = field(default_factory=lambda: [0.0])
    waits: int = 0  # for events

    def launch(self) -> None:
        self.now = max(self.now, self.ends[max(0, len(self.ends) - self.ahead)])
        self.ends.append(max(self.ends[-1], self.now) + STEP)
        self.now += LAUNCH


@dataclass
class Event:
    queue: Queue
    when: float

    def query(self) -> bool:
        return self.when <= self.queue.now

    def synchronize(self) -> None:
        self.queue.now, self.queue.waits = max(self.queue.now, self.when), self.queue.waits + 1

    def elapsed_time(self, later: Event) -> float:
        assert self.query() and later.query(), "CUDA refuses events that have not completed"
        return 1000 * (later.when - self.when)


class LateEvents(unittest.TestCase):
    """The host runs ahead of its GPU, on a simulated clock."""

    def train(self, ahead: int, every: int) -> tuple[Queue, dict, list[dict]]:
        """A trial of 100 s whose script reads its loss at intervals: the queue, the worker's note, status reports."""
        queue, folder = Queue(ahead), Path(self.enterContext(tempfile.TemporaryDirectory()))
        (folder / "pace").mkdir()
        with (
            patch.dict(os.environ, RSCD_PACE=str(folder / "pace"), WORLD_SIZE="1"),
            patch.multiple("time", perf_counter=lambda: queue.now, monotonic=lambda: queue.now),
            patch("rscd_nb.distributed.comm.devices.record_event", lambda *_, **__: Event(queue, queue.ends[-1])),
            patch.object(TrialRecorder, "_redirect_output", lambda _: tqdm(disable=True)),
            patch.object(torch.Tensor, "backward", torch.Tensor.backward),  # restores what the recorder replaces
            self.assertRaises(SystemExit),
        ):
            watch, reports = _Watch(Plan(str(folder), is_alone=True), device=torch.device("cpu")), []
            watch.recorder = TrialRecorder(100, folder, watch.steps, watch.finish)
            model = torch.nn.Linear(3, 1)
            optimizer = torch.optim.SGD(model.parameters())
            for step in itertools.count(1):
                queue.launch()
                for _ in range(2):  # accumulates gradients
                    model(torch.ones(4, 3)).sum().backward()
                watch.stepped(optimizer, (), {})
                reports += notes()
                if step % every == 0:
                    queue.now = queue.ends[-1]
        return queue, json.loads((folder / f"{os.getpid()}.json").read_text()), reports

    def test_waits_are_not_dropped_as_pauses(self):
        for ahead, every in itertools.product((2, 10), (10, 50)):
            with self.subTest(ahead=ahead, every=every):
                queue, note, reports = self.train(ahead, every)
                trial = _trial_of("ddp", [note])
                for seconds in (note["seconds"], trial.seconds, *(report["seconds"] for report in reports)):
                    self.assertAlmostEqual(seconds, STEP, delta=LAUNCH)
                self.assertGreater(len(reports), 100)
                self.assertAlmostEqual(len(trial.times), 100 / STEP, delta=15)
                self.assertEqual((trial.inputs, trial.batches), (2 * 12, 2))
                self.assertLessEqual(queue.waits, 2 * ahead * 8)  # only where workers ask each other, and at the end


def probe(folder: str, device: torch.device) -> dict:
    """A worker's note on a script whose rank 0 loads other weights at the end, which --save-mean then broadcasts."""
    watch = _watch_models(
        Plan(folder, save_mean=f"{folder}/mean.pt", method="ddp", is_probe=True, trial=folder, seconds=1000)
    )
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1).to(device))
    optimizer = torch.optim.SGD(model.parameters())
    for _ in range(10):
        model(torch.ones(4, 3, device=device)).sum().backward()
        optimizer.step()
    if dist.get_rank() == 0:
        model.module.load_state_dict(torch.nn.Linear(3, 1).state_dict())
    watch.finish()
    return json.loads(Path(folder, f"{os.getpid()}.json").read_text())


class WithoutSetDevice(unittest.TestCase):
    def test_workers_send_objects_through_their_own_gpu(self):
        for kind in (kind for kind in ("pretend", "cuda") if not why_unavailable(kind)):
            with self.subTest(kind), tempfile.TemporaryDirectory() as folder:
                for note in Results(kind, {"probe": partial(probe, folder)})["probe"]:
                    self.assertEqual([(one["steps"], one["inputs"]) for one in note["everyone"]], [(10, 12)] * 2)
                    self.assertEqual(note["saved"]["ranks"], [0])
