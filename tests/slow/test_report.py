"""`rscd report` on a user's own runs, with the user's cells, pictures and README."""

import base64
import io
import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import nbformat
import numpy as np
import pandas as pd
from invented_runs import invent, write
from nbformat.v4 import new_code_cell, new_markdown_cell
from PIL import Image

from rscd_nb.analysis.report import write_readme, write_reports
from rscd_nb.config import Config
from rscd_nb.core import UserError, write_atomic

ROOT = Path(__file__).resolve().parents[2]
CLASSES = ("nasse Straße", "dry | $cracked$", "<script>", "干沥青")


def own_cells(png: bytes) -> list:
    pasted = new_markdown_cell("![sketch](attachment:image.png)")
    pasted["attachments"] = {"image.png": {"image/png": base64.b64encode(png).decode()}}
    return [
        new_markdown_cell("## Discussion\n\nMy paragraph, with $\\alpha^2$."),
        new_code_cell("import matplotlib.pyplot as plt\nplt.plot(numbers['top1'].to_numpy())\nplt.show()"),
        new_code_cell("numbers[['seeds']]"),
        pasted,
    ]


class OwnReport(unittest.TestCase):
    """One report, from a copy of the project whose Results notebook has more cells."""

    @classmethod
    def setUpClass(cls):
        cls.home = home = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        for name in ("rscd_nb", "nbs/analysis"):
            shutil.copytree(ROOT / name, home / name)
        rng, data = np.random.default_rng(0), {"root": "Straßen [neu]"}
        arms = {"adamw": (70, {}), "sgd": (35, {"optimizer": "sgd"}), "decent": (60, {"strategy": "decent-dp"})}
        for name, (top1, train) in arms.items():
            write(home / "my runs", *invent(name, Config(data=data, train=train), rng, top1, CLASSES))
        write_atomic(home / "my runs/cut/record.json", "")
        Image.new("RGB", (40, 40), "red").save(png := io.BytesIO(), "PNG")
        notebook = nbformat.read(path := home / "nbs/analysis/runs_results.ipynb", 4)
        notebook.cells += own_cells(png.getvalue())
        nbformat.write(notebook, path)
        cls.out, cls.readme = home / "my runs/report", home / "README.md"
        write_atomic(cls.out / "figures/by_hand.png", png.getvalue())
        cls.readme.write_text("# My report\n\n## Method\n\n## Results\n\n## Thanks\n\nTo my group.\n")
        command = [sys.executable, "-m", "rscd_nb.cli", "report", "--runs", "my runs", "--readme", "README.md"]
        subprocess.run(command, cwd=home, env=os.environ | {"PYTHONPATH": str(home)}, check=True)
        cls.method, cls.results, cls.page = (
            (cls.out / name).read_text() for name in ("method.md", "results.md", "report.html")
        )

    def test_every_run_is_accounted_for(self):
        table = pd.read_csv(self.out / "runs.csv").set_index("run")
        rows = {"adamw": "All-Reduce, AdamW", "sgd": "All-Reduce, SGD", "decent": "decent-dp"}
        self.assertEqual(table["row"].to_dict(), rows)
        self.assertIn(f"**All-Reduce (AdamW) reached {table['top-1 (%)']['adamw']:.0f}"[:-1], self.results)
        self.assertIn("cut/record.json is empty", self.results)

    def test_pages_are_complete(self):
        text = self.method + self.results
        self.assertNotRegex(text, "@fig|@tbl|<details|this notebook|RSCD|ossip")
        self.assertLess(self.page.index('id="method"'), self.page.index('id="results"'))
        self.assertEqual(self.page.count("<img"), len(links := re.findall(r"!\[.*\]\((.*)\)", text)))
        for link in links[:-1]:  # the last is the pasted picture
            self.assertTrue((self.out / link).with_suffix(".pdf").read_bytes().startswith(b"%PDF"), link)

    def test_names_stay_text(self):
        self.assertIn("Straßen [neu]", self.page)
        self.assertNotIn("<script", self.page)

    def test_own_cells_and_files(self):
        mine = self.page.partition("My paragraph")[2]
        self.assertEqual([mine.count(tag) for tag in ("<math", "<img", "<table")], [1, 2, 1])
        self.assertTrue((self.out / "figures/by_hand.png").is_file())

    def test_readme(self):
        text = self.readme.read_text()
        self.assertTrue(text.startswith("# My report\n") and text.endswith("## Thanks\n\nTo my group.\n"))
        self.assertIn("### Discussion", text)
        self.assertIn("](my%20runs/report/figures/confusion.png)", text)
        with self.assertRaisesRegex(UserError, "has the Method and Results of your own runs"):
            write_readme(ROOT / "reports", self.readme)
        self.assertEqual(self.readme.read_text(), text)

    def test_later_report_removes_only_its_own_files(self):
        runs = shutil.copytree(self.home / "my runs", self.home / "later")
        shutil.rmtree(runs / "decent")
        write_reports(runs, runs / "report")
        figures = {path.name for path in (runs / "report/figures").iterdir()}
        self.assertTrue({"by_hand.png", "confusion.png"} <= figures and "topologies.png" not in figures, figures)
        self.assertCountEqual([path.name for path in (runs / "report/records").iterdir()], ["adamw", "sgd"])
        with self.assertRaisesRegex(UserError, "which is not in"):
            write_reports(runs, self.out)
