"""The command `quarto` of the development environment, which `nbdev_readme` calls."""

import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

from quarto import install_launcher


def write_program(path: Path, code: str) -> None:
    """Write a shell script."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{code}\n")
    path.chmod(0o755)


class Launcher(unittest.TestCase):
    """Two environments are on PATH, before a folder of other programs."""

    def setUp(self):
        root = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="ada's files ")))
        self.folders = self.first, _, self.system = [root / name for name in ("first", "second", "system")]
        for folder in self.folders:
            (folder / "bin").mkdir(parents=True)
        for folder in self.folders[:2]:
            install_launcher(folder)
        for name in ("bash", "grep"):
            (self.system / "bin" / name).symlink_to(shutil.which(name))

    def quarto(self) -> subprocess.CompletedProcess:
        path = ":".join(str(folder / "bin") for folder in self.folders)
        return subprocess.run(["quarto", "a b"], env={"PATH": path}, capture_output=True, text=True, timeout=120)

    def test_says_how_to_install_quarto(self):
        done = self.quarto()
        self.assertEqual(done.returncode, 127)
        self.assertIn("run `make docs`", done.stderr)

    def test_activates_conda_forges_build(self):
        write_program(self.first / "quarto/bin/quarto", 'echo "$QUARTO_DENO, $1"')
        write_program(self.first / "quarto/etc/conda/activate.d/quarto.sh", "export QUARTO_DENO=deno")
        self.assertEqual(self.quarto().stdout, "deno, a b\n")

    def test_does_not_hide_the_systems_quarto(self):
        write_program(self.system / "bin/quarto", 'echo "system, $1"')
        self.assertEqual(self.quarto().stdout, "system, a b\n")

    def test_does_not_replace_another_quarto(self):
        write_program(self.first / "bin/quarto", "echo own")
        install_launcher(self.first)
        self.assertEqual(self.quarto().stdout, "own\n")
