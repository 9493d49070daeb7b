"""Outputs in the repository: chapters and tutorials have small ones, and no other notebook has any."""

import json
import re
import tempfile
import unittest

import nbformat
from execute import CHAPTERS, ROOT, TUTORIALS, WITH_OUTPUTS
from outputs import problems, trim
from suite import PAGES

from rscd_nb.exports import is_added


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

    def test_tutorials_show_their_results(self):
        self.assertIn("nbs/tutorials/first_run.ipynb", TUTORIALS)
        self.assertEqual([name for name in TUTORIALS if not (outputs_of(name) or is_added(ROOT / name, ROOT))], [])

    def test_report_notebooks_link_to_their_report(self):
        for path in (path for name in PAGES for path in (ROOT / "nbs").rglob(name)):
            cell = json.loads(path.read_text())["cells"][1]
            (target,) = re.findall(r"\]\((\S+\.md)\)", "".join(cell["source"]))
            self.assertNotIn("this notebook", (path.parent / target).read_text(), path.name)

    def test_outputs_can_be_committed(self):
        for name in (name for name in WITH_OUTPUTS if not is_added(ROOT / name, ROOT)):
            self.assertEqual(problems(json.loads((ROOT / name).read_text())), [], name)

    def test_other_notebooks_have_none(self):
        names = {str(path.relative_to(ROOT)) for path in (ROOT / "nbs").rglob("*.ipynb")}
        others = [name for name in names - set(WITH_OUTPUTS) if not is_added(ROOT / name, ROOT)]
        self.assertEqual([name for name in others if outputs_of(name)], [], "clear their outputs")

    def test_paths_and_size_are_found(self):
        for text in ("saved in /tmp/tmpab12/run", "done\n/home/ada/roads", f"{ROOT}/nbs"):
            self.assertEqual(problems(printing(text)), ["an output has a path of this machine"])
        self.assertIn("more than", problems(printing("x" * 200_000))[0])
        self.assertEqual(problems(printing("train/ice/1.jpg at 10 Gbit/s")), [])

    def test_host_name_is_found(self):
        self.assertEqual(problems(printing("rank 0 on ada"), "ada"), ["an output has this machine's name, ada"])
        self.assertEqual(problems(printing("adam"), "ada"), [])

    def test_a_tutorials_paths_become_relative(self):
        text = f"saved in {tempfile.gettempdir()}/rscd-tutorial-a_1/runs/first"
        trim(cell := nbformat.v4.new_code_cell(outputs=[nbformat.v4.new_output("stream", text=text)]))
        self.assertEqual(cell.outputs[0].text, "saved in runs/first")
