"""Outputs in the repository: the chapters have small ones, and no other notebook has any."""

import json
import unittest

from execute import CHAPTERS, ROOT
from outputs import problems


def outputs_of(name: str) -> list[dict]:
    """All outputs of a notebook."""
    return [output for cell in json.loads((ROOT / name).read_text())["cells"] for output in cell.get("outputs", [])]


def printing(text: str) -> dict:
    """A notebook whose only cell has printed a text."""
    return {"cells": [{"outputs": [{"output_type": "stream", "name": "stdout", "text": [text]}]}]}


class Outputs(unittest.TestCase):
    """`python .ci/outputs.py` writes what these tests ask for."""

    def test_chapters_have_a_figure(self):
        for name in CHAPTERS:
            kinds = {kind for output in outputs_of(name) for kind in output.get("data", {})}
            self.assertIn("image/png", kinds, name)

    def test_chapters_can_be_committed(self):
        for name in CHAPTERS:
            self.assertEqual(problems(json.loads((ROOT / name).read_text())), [], name)

    def test_other_notebooks_have_none(self):
        names = {str(path.relative_to(ROOT)) for path in (ROOT / "nbs").rglob("*.ipynb")}
        others = [name for name in names - set(CHAPTERS) if "/." not in name]
        self.assertEqual([name for name in others if outputs_of(name)], [])

    def test_paths_and_size_are_found(self):
        for text in ("saved in /tmp/tmpab12/run", "done\n/home/ada/roads", f"{ROOT}/nbs"):
            self.assertEqual(problems(printing(text)), ["an output has a path of this machine"])
        self.assertIn("more than", problems(printing("x" * 200_000))[0])
        self.assertEqual(problems(printing("train/ice/1.jpg at 10 Gbit/s")), [])
