"""What every release has stored opens in this version."""

import io
import json
import subprocess
import sys
import tempfile
import unittest
from contextlib import chdir
from pathlib import Path

import pytest
import torch
from kept import STORED, config_of, extract, run_in, unpack
from stored_wrappers import CASES, failures

from rscd_nb.analysis.runs import load_runs
from rscd_nb.config import TrainConfig, read_config
from rscd_nb.core import UserError
from rscd_nb.jobs.launch import launch
from rscd_nb.jobs.run_names import find_run
from rscd_nb.models.resnet50 import make_model
from rscd_nb.scripts.verdict import Ranking, Trial, advice
from rscd_nb.training.checkpoint import load_model
from rscd_nb.training.identity.run_code import current_edits, recorded_edits
from rscd_nb.training.train import train

LOAD_WITHOUT_PACKAGE = """
import io, sys, torch
sys.modules["rscd_nb"] = None  # an import of it fails
for module in torch.load(io.BytesIO(sys.stdin.buffer.read()), weights_only=False):
    module.load_state_dict(module.state_dict())
"""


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


class OwnCode(unittest.TestCase):
    """Runs of version 0.9.0 whose model file imports this package. One has an edited chapter."""

    def setUp(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(chdir(extract(STORED / "edited/ae3380e0.tar.xz", folder)))
        self.unedited = Path("runs/roads-stored-v2-s0-f34def38")

    def test_upgrade_is_no_edit(self):
        config, record = read_config("small.toml"), (self.unedited / "record.json").read_bytes()
        self.assertEqual(current_edits(), {})
        self.assertEqual(find_run(config, 1, "runs").name, self.unedited.name)
        self.assertEqual(recorded_edits(train(config, self.unedited)), {})
        self.assertEqual((self.unedited / "record.json").read_bytes(), record)

    def test_edited_run_stays_apart(self):
        (edited,) = Path("runs").glob("*-edit_*")
        with self.assertRaisesRegex(UserError, "^the code of train_step in nbs/training/train.ipynb has changed"):
            train(read_config("small.toml"), edited)

    def test_model_loads(self):
        model, _ = load_model(self.unedited)
        self.assertEqual(model(torch.zeros(1, 3, 32, 32)).shape, (1, 2))

    def test_earlier_model_file_of_the_study(self):
        Path("small_images.py").write_text((STORED / "small_images.py.txt").read_text())
        model = make_model(TrainConfig(model="small_images.py:narrow_resnet", crop=32), 2)
        self.assertEqual(model(torch.zeros(2, 3, 32, 32)).shape, (2, 2))

    def test_removed_import_path(self):
        source = Path("narrow.py").read_text()
        for removed in ("from rscd_nb.model import narrow_resnet", "from rscd_nb.models.model import make_model"):
            Path("narrow.py").write_text(f"{removed}\n{source}")
            sentence = r"^train.model: \S*narrow.py imports what this version does not have \([\w .']+\); .*api.md.*$"
            with self.subTest(removed), self.assertRaisesRegex(UserError, sentence):
                load_model(self.unedited)


class Pickles(unittest.TestCase):
    """Modules that scripts have saved with `torch.save(model.module)`."""

    @classmethod
    def setUpClass(cls):
        cls.stored = {path.stem: torch.load(path, weights_only=False) for path in STORED.glob("pickles/*.pt")}

    def test_outputs(self):
        self.assertIn("ae3380e0", self.stored)
        for release, stored in self.stored.items():
            with self.subTest(release):
                module = stored["module"]
                module.load_state_dict(module.state_dict())  # calls the hook
                torch.testing.assert_close(module(stored["inputs"]), stored["outputs"])

    @pytest.mark.slow
    def test_saved_again_without_this_package(self):
        torch.save([stored["module"] for stored in self.stored.values()], file := io.BytesIO())
        subprocess.run([sys.executable, "-c", LOAD_WITHOUT_PACKAGE], input=file.getvalue(), check=True)


class Trials(unittest.TestCase):
    """The `trials.json` of `rscd compare`."""

    def test_short_comparison(self):
        saved = json.loads((STORED / "trials/ae3380e0.json").read_text())
        ranking = Ranking([Trial(**trial) for trial in saved["trials"]])
        speedups = [(trial.method, ranking.speedup(trial)) for trial in ranking.ranked]
        self.assertEqual(speedups, [("ddp", 1.0), ("diloco", 0.86), ("gossip", 0.52)])
        self.assertIn("took 69 of the 100 steps needed; run again with --for 4s.", advice(ranking, seconds=2)[0])


class Wrappers(unittest.TestCase):
    """Checkpoints of training scripts. The slow tests resume all of them."""

    def test_every_archive_has_a_case(self):
        archives = {path.name for path in STORED.glob("wrappers/*.tar.xz")}
        self.assertEqual(archives, {f"{case.release}.tar.xz" for case in CASES})

    def test_newest_resumes(self):
        self.assertEqual(failures(CASES[-1:]), [])
