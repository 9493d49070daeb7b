"""The git hooks of the development environment, in a scratch repository."""

import json
import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest.mock import patch

from install import ROOT, install_git_hooks


class Hooks(unittest.TestCase):
    """Two branches have changed the same line of a notebook."""

    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(patch.dict(os.environ, {"PATH": os.environ["PATH"], "HOME": str(self.root)}, clear=True))
        self.notebook, self.hook = self.root / "a notebook.ipynb", self.root / ".git/hooks/post-merge"
        shutil.copy(ROOT / ".gitattributes", self.root)
        self.git("init")
        for branch, *start in (("base",), ("theirs", "base"), ("ours", "base")):
            self.git("checkout", "-b", branch, *start)
            cell = dict(cell_type="markdown", metadata={}, source=[branch])
            content = dict(cells=[cell], metadata={}, nbformat=4, nbformat_minor=4)
            self.notebook.write_text(json.dumps(content, indent=1))
            self.git("add", ".")
            self.git("commit", "-m", branch)

    def git(self, *words: str, status: int = 0) -> None:
        command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", *words]
        done = subprocess.run(command, cwd=self.root, capture_output=True)
        self.assertEqual(done.returncode, status, done.stderr)

    def test_conflict_leaves_a_valid_notebook(self):
        install_git_hooks(self.root)
        self.git("merge", "theirs", status=1)
        cells = json.loads(self.notebook.read_text())["cells"]
        self.assertEqual([cell["source"] for cell in cells[1::2]], [["ours"], ["theirs"]])
        self.assertTrue(os.access(self.hook, os.X_OK))

    def test_conflict_is_marked_without_the_environment(self):
        with patch("sys.executable", str(self.root / "removed venv/python")):
            install_git_hooks(self.root)
        self.git("merge", "theirs", status=1)
        self.assertRegex(self.notebook.read_text(), r"(?s)<<<<<<<.*ours.*theirs.*>>>>>>>")

    def test_existing_hook_is_kept(self):
        self.hook.parent.mkdir(exist_ok=True)
        self.hook.write_text("mine")
        install_git_hooks(self.root)
        self.assertEqual(self.hook.read_text(), "mine")

    def test_enclosing_repository_is_left_alone(self):
        (unpacked := self.root / "unpacked").mkdir()
        install_git_hooks(unpacked)
        self.git("config", "merge.nbdev-merge.driver", status=1)
        self.assertFalse(self.hook.exists())
