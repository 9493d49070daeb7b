"""An exported cell of the engine or the training loop fits on two screens."""

import json
import re
import unittest
from pathlib import Path

NOTEBOOKS = Path(__file__).resolve().parent.parent / "nbs"


class Cells(unittest.TestCase):
    def test_at_most_120_lines(self):
        lengths = {
            f"{folder}/{path.name}, cell {number}": len(cell["source"])
            for folder in ("distributed", "algorithms", "training")
            for path in (NOTEBOOKS / folder).glob("*.ipynb")
            for number, cell in enumerate(json.loads(path.read_text())["cells"], 1)
            if re.search(r"(?m)^#\| export", "".join(cell["source"]))
        }
        self.assertTrue(lengths)
        self.assertEqual({cell: lines for cell, lines in lengths.items() if lines > 120}, {})
