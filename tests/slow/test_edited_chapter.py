"""Editing, exporting and upgrading the chapters, in a copy of the project."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from textwrap import indent

import nbformat
import pytest
from execute import ROOT
from kept import STORED, extract

from rscd_nb.data.synthetic import write_synthetic

SWEEP = "data = ['data.toml']\ntrain = ['small.toml']\n"
SMALL = """model = "narrow_resnet"\nwidth = 8\ncrop = 16\nval_resize = 18\nval_crop = 16\nbn_images = 16
batch_size = 16\nepochs = 1\nwarmup_epochs = 0\nsimulate = 2\ndevice = "cpu"\nwandb = false\n"""
EXPORT_AFTER_IMPORT = """
from pathlib import Path
from rscd_nb.data import pipeline
Path(pipeline.__file__).write_text(Path(pipeline.__file__).read_text().replace("0.485", "0.5"))
from rscd_nb.training.identity.run_code import current_edits, warn_of_unused_edits
warn_of_unused_edits()
print(current_edits())
from importlib import reload
reload(pipeline)
print(list(current_edits()))
"""
TRAIN = """
from rscd_nb.config import read_config
from rscd_nb.jobs.run_names import find_run
from rscd_nb.training.train import train
run = find_run(cfg := read_config("small.toml"), 1, "runs")
print(run.name, train(cfg, run)["edits"])
"""
EXPORT_OPTIMIZER = """
with open("rscd_nb/models/optim.py", "a") as file:
    file.write("EPSILON = 1")
"""
TRAIN_OR_REFUSE = """
from rscd_nb.config import read_config
from rscd_nb.core import UserError
from rscd_nb.jobs.run_names import run_id
from rscd_nb.training.train import train
print(run_id(cfg := read_config("small.toml"), 1))
try:
    train(cfg, "run")
except UserError as error:
    print(error)
"""


class EditedChapter(unittest.TestCase):
    """Each test has a copy of the package."""

    def setUp(self):
        self.project = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name in ("rscd_nb", ".ci", "nbs/experiments"):
            shutil.copytree(ROOT / name, self.project / name)

    def python(self, *args: str) -> str:
        """The output of Python in the copy."""
        env = os.environ | {"PYTHONPATH": str(self.project)}
        done = subprocess.run([sys.executable, *args], cwd=self.project, env=env, capture_output=True, text=True)
        self.assertEqual(done.returncode, 0, done.stderr[-3000:])
        return done.stdout + done.stderr

    def edit(self, module: str, old: str, new: str) -> None:
        path = self.project / "rscd_nb" / module
        self.assertIn(old, path.read_text())
        path.write_text(path.read_text().replace(old, new))

    @pytest.mark.nightly
    def test_sweep_trains_again_after_an_edit_but_not_after_an_upgrade(self):
        write_synthetic(self.project / "roads", train=54, val=27)
        for name, text in {"sweep.toml": SWEEP, "small.toml": SMALL, "data.toml": "root = 'roads'"}.items():
            (self.project / name).write_text(text)
        sweep = "-m", "rscd_nb.cli", "sweep", "sweep.toml", "--list"
        train = "-m", "rscd_nb.cli", "train", "--sweep", "sweep.toml", "--cell", "0"
        self.python(*train)
        self.edit("models/resnet50.py", "math.cos(math.pi * progress)", "math.cos(progress * math.pi)")
        self.python(".ci/chapters.py")  # an upgrade brings new code with new digests
        self.edit("training/train.py", '    "Run the forward pass', '    # a comment\n    "Do the forward pass')
        self.assertIn("1 of 1 runs have finished", self.python(*sweep))

        self.edit("training/train.py", "worker.backward(loss)", "worker.backward(-loss)")
        self.assertRegex(self.python(*sweep), r"(?s)0 of 1 runs .*train_step in nbs/training/train.ipynb")
        self.assertIn("train_step in nbs/training/train.ipynb", self.python(*train))
        self.assertEqual(len(list(self.project.glob("runs/*/record.json"))), 2)
        (kept,) = self.project.glob("runs/*-edit*/own/edits.py")
        self.assertIn("worker.backward(-loss)", kept.read_text())

    def test_edit_carried_to_the_new_chapter_keeps_its_run(self):
        """The edited function of a release replaces today's, and leads to the run that version 0.9.0 trained."""
        extract(STORED / "edited/ae3380e0.tar.xz", self.project)
        chapter, function = self.project / "rscd_nb/training/train.py", re.compile(r"(?ms)^def train_step.*?^# %%")
        shipped = chapter.read_text()
        for release in ("8ae77971", "ae3380e0"):
            old = extract(STORED / f"chapters/{release}.tar.xz", self.project / release)
            (step,) = function.findall((old / "rscd_nb/training/train.py").read_text())
            chapter.write_text(shipped.replace(function.findall(shipped)[0], step))
            self.edit("training/train.py", "worker.backward(loss)", "worker.backward(-loss)")
            said = self.python("-c", TRAIN)
            self.assertIn("roads-stored-edit_4dbfc8-v2-s0-f34def38 {'training.train.train_step': '33f3fd22aae4'}", said)
            self.assertIn("has finished already", said)

    def test_edit_outside_the_chapters_is_another_run_but_an_upgrade_is_not(self):
        write_synthetic(self.project / "roads", train=54, val=27)
        (self.project / "small.toml").write_text(f"[data]\nroot = 'roads'\n[train]\n{SMALL}")
        first = self.python("-c", TRAIN_OR_REFUSE).splitlines()[0]
        with open(self.project / "rscd_nb/models/optim.py", "a") as file:
            file.write("\ntorch.optim.AdamW.step = lambda self, closure=None: None\n")
        said = self.python("-c", TRAIN_OR_REFUSE)
        self.assertIn("-edit_", said.splitlines()[0])
        self.assertIn("the code of torch.optim.AdamW.step in nbs/models/21_optim.ipynb has changed", said)
        self.python(".ci/chapters.py")
        self.edit("models/optim.py", '"""\n\n# AUTOGENERATED', ' Reworded."""\n\n# AUTOGENERATED')
        said = self.python("-c", TRAIN_OR_REFUSE)
        self.assertEqual((said.splitlines()[0], "has finished already" in said), (first, True))
        said = self.python("-c", TRAIN_OR_REFUSE.replace("try:", EXPORT_OPTIMIZER + "try:"))
        self.assertIn("optim.ipynb has changed since this process imported it, and run has the result", said)

    def test_process_knows_the_code_that_it_imported(self):
        said = self.python("-c", EXPORT_AFTER_IMPORT)
        self.assertIn("{}\n['data.pipeline.MEAN, STD']\n", said)
        self.assertIn("nbs/data/pipeline.ipynb has changed since this process imported it", said)

    def test_suggested_edits_survive_run_all(self):
        notebook = nbformat.read(ROOT / "nbs/training/train.ipynb", 4)
        prose = "\n".join(cell.source for cell in notebook.cells if cell.cell_type == "markdown")
        (mixup,), (clip,) = re.findall(r"(?s)```python\n(.*?)```", prose), re.findall(r"`(nn.utils.clip.*?)`", prose)
        (step,) = [cell for cell in notebook.cells if "def train_step" in cell.source]
        step.source = re.sub(r" +logits = worker.*\n.*\n", indent(mixup, " " * 12), step.source)
        step.source = step.source.replace("worker.finish()", f"{clip}; worker.finish()")
        last = """
test_eq(list(record["edits"]), ["training.train.train_step"])
test_eq(resumed["final"], record["final"])
"""
        notebook.cells.append(nbformat.v4.new_code_cell(last))
        nbformat.write(notebook, self.project / "edited.ipynb")
        self.python("-m", "papermill", "edited.ipynb", "out.ipynb")
