"""Every method on the mock GPU, and the manual's table of memory."""

import unittest
from itertools import cycle
from pathlib import Path

import device_training
from device_costs import COLUMNS, memory_column
from device_fixture import why_unavailable
from device_training import SETTINGS, VARIANTS

PAGE = Path(__file__).resolve().parents[2] / "docs" / "gpus.md"


class TwoWorkers(device_training.Methods):
    """Each setting with and without GradScaler, in fp32 and in bf16."""

    workers, each = 2, 1
    variants = dict(zip(SETTINGS, cycle([VARIANTS[:2], VARIANTS[2:]])))


class TwoByTwoWorkers(device_training.Methods):
    """Each setting in a third variant, with the other implementation of AdamW."""

    workers, each = 4, 2
    variants = {setting: [VARIANTS[k]] for setting, k in zip(SETTINGS, cycle([2, 0, 3, 1]))}


@unittest.skipIf(why_unavailable("pretend"), why_unavailable("pretend"))
class Manual(unittest.TestCase):
    def test_table_of_memory(self) -> None:
        """The columns for two and four workers. Eight take as long as these together."""
        lines = PAGE.read_text(encoding="utf-8").splitlines()
        for column, (dtype, workers) in enumerate(COLUMNS, 2):
            for row, counted in memory_column(dtype, workers).items() if workers < 8 else ():
                stated = next(line for line in lines if line.startswith(f"| {row} |")).split("|")[column]
                advice = f"{row}: update docs/gpus.md with the output of python tests/device_costs.py"
                for a, b in zip(stated.split("/"), counted.split("/"), strict=True):
                    self.assertAlmostEqual(float(a), float(b), delta=0.15, msg=advice)
