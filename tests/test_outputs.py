"""Outputs in the repository: chapters, tutorials, panels and the study's pages have them, and other modules may."""

import base64
import json
import re
import tempfile
import unittest
from pathlib import Path
from unittest.mock import patch

import nbformat
import pytest
from execute import PANELS, ROOT, STUDY_PAGES, TUTORIALS, WALKTHROUGH, has_outputs, notebooks
from outputs import MAX_MODULE_BYTES, max_bytes, problems, refresh, trim

from rscd_nb.custom.exports import is_added

pytestmark = pytest.mark.slow


def outputs_of(name: str) -> list[dict]:
    """All outputs of a notebook."""
    return [output for cell in json.loads((ROOT / name).read_text())["cells"] for output in cell.get("outputs", [])]


def printing(text: str) -> dict:
    """A notebook whose only cell has printed a text."""
    return {"cells": [{"outputs": [{"output_type": "stream", "name": "stdout", "text": [text]}]}]}


class Outputs(unittest.TestCase):
    """`python .ci/outputs.py` writes what these tests ask for."""

    def test_chapters_and_panels_have_a_figure(self):
        for name in (*WALKTHROUGH, *PANELS):
            kinds = {kind for output in outputs_of(name) for kind in output.get("data", {})}
            self.assertIn("image/png", kinds, name)

    def test_tutorials_show_their_results(self):
        self.assertIn("nbs/tutorials/first_run.ipynb", TUTORIALS)
        self.assertEqual([name for name in TUTORIALS if not (outputs_of(name) or is_added(ROOT / name, ROOT))], [])

    def test_report_notebooks_link_to_their_report(self):
        for path in ROOT.glob("nbs/analysis/runs_*.ipynb"):
            cell = json.loads(path.read_text())["cells"][1]
            (target,) = re.findall(r"\]\((\S+\.md)\)", "".join(cell["source"]))
            self.assertNotIn("this notebook", (path.parent / target).read_text(), path.name)

    def test_study_pages_have_the_reports_figures(self):
        figures = {}
        for output in (output for name in STUDY_PAGES for output in outputs_of(name)):
            if figure := output.get("metadata", {}).get("figure"):
                figures[f"{figure['name']}.png"] = base64.b64decode(output["data"]["image/png"])
        self.assertTrue(figures == {path.name: path.read_bytes() for path in ROOT.glob("reports/figures/*.png")})

    def test_outputs_can_be_committed(self):
        for path in (path for path in notebooks() if has_outputs(path) and not is_added(path, ROOT)):
            self.assertTrue(max_bytes(path), f"clear the outputs of {path}")
            found = problems(json.loads(path.read_text()), limit=max_bytes(path))
            self.assertEqual(found, [], f"clear the outputs, or run python .ci/outputs.py {path}")

    def test_modules_may_have_small_outputs(self):
        names = ("distributed/engine", "distributed/topology", "analysis/runs_results")
        chapter, module, other = (max_bytes(ROOT / f"nbs/{name}.ipynb") for name in names)
        self.assertTrue(chapter > module > other == 0)
        self.assertIn("more than", problems(printing("x" * MAX_MODULE_BYTES), limit=module)[0])

    def test_a_module_keeps_only_outputs_that_repeat(self):
        with tempfile.TemporaryDirectory() as folder, patch("outputs.ROOT", Path(folder)):
            path = Path(folder, "module.ipynb")

            def write(*sources: str) -> None:
                cells = [nbformat.v4.new_code_cell(source) for source in ("#| default_exp module", *sources)]
                nbformat.write(nbformat.v4.new_notebook(cells=cells), path)

            write("print(1)", "#| slow\nprint(2)", "#| slow\nprint('plt.show()')", "#| slurm\nprint('plt.show()')")
            refresh(path)
            texts = [output.text for cell in nbformat.read(path, 4).cells for output in cell.outputs]
            self.assertEqual(texts, ["1\n", "plt.show()\n"])
            write("import uuid\nprint(uuid.uuid4())")
            with self.assertRaisesRegex(SystemExit, "cell 2 differs"):
                refresh(path)
            self.assertFalse(has_outputs(path))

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
