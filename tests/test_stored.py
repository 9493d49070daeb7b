"""What every release has stored opens in this version."""

import unittest

import torch
from kept import STORED, config_of, run_in, unpack
from stored_wrappers import CASES, failures

from rscd_nb.analysis.runs import load_runs
from rscd_nb.jobs.launch import launch
from rscd_nb.training.checkpoint import load_model


class Stored(unittest.TestCase):
    """Finished runs and their models."""

    @classmethod
    def setUpClass(cls):
        cls.folders = unpack(cls)

    def test_finished_run_is_not_trained_again(self):
        for release, folder in self.folders.items():
            with self.subTest(release):
                run = run_in(folder / "finished")
                before = (run / "record.json").read_bytes()
                self.assertEqual(launch(config_of(run), 2, folder / "finished"), run)
                self.assertEqual((run / "record.json").read_bytes(), before)

    def test_model_loads(self):
        for release, folder in self.folders.items():
            with self.subTest(release):
                model, classes = load_model(run_in(folder / "finished"))
                self.assertEqual(classes, ["dry_gravel", "ice"])
                self.assertEqual(model(torch.zeros(1, 3, 32, 32)).shape, (1, 2))

    def test_reports_read_it(self):
        for release, folder in self.folders.items():
            with self.subTest(release):
                (run,) = load_runs(folder / "finished")
                self.assertEqual((run.record["arm"], run.setting.workers, run.record["steps"]), ("finished", 2, 2))


class Wrappers(unittest.TestCase):
    """Checkpoints of training scripts. The slow tests resume all of them."""

    def test_every_archive_has_a_case(self):
        archives = {path.name for path in STORED.glob("wrappers/*.tar.xz")}
        self.assertEqual(archives, {f"{case.release}.tar.xz" for case in CASES})

    def test_newest_resumes(self):
        self.assertEqual(failures(CASES[-1:]), [])
