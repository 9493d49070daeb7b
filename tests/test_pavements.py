"""The study's split of Deep Pavements, on generated screenshots."""

import runpy
import tempfile
import unittest
from contextlib import chdir
from pathlib import Path

import numpy as np
from PIL import Image
from PIL.PngImagePlugin import PngInfo

SCRIPT = runpy.run_path(str(Path(__file__).resolve().parents[1] / "config/study/pavements.py"))
SOURCE, OUT = Path("dataset"), SCRIPT["OUT"]


def write_patches(label: str, is_timed: bool) -> None:
    """Three patches of each of 25 photographs. They share a minute if they have a time, and otherwise a color."""
    (SOURCE / label).mkdir(parents=True)
    colors = np.random.default_rng(0).integers(256, size=(25, 3, 3))
    for photograph, patch in np.ndindex(25, 3):
        info = PngInfo()
        if is_timed:
            info.add_text("Creation Time", f"mar 20 feb 2024, 15:{photograph:02}:{4 * patch:02}")
        image = Image.new("RGBA", (240, 120), tuple(colors[photograph, patch * is_timed]))
        image.save(SOURCE / label / f"{patch}-{photograph}.png", pnginfo=info)


class Pavements(unittest.TestCase):
    def setUp(self):
        self.enterContext(chdir(self.enterContext(tempfile.TemporaryDirectory())))
        write_patches("asphalt", is_timed=True)
        write_patches("sett", is_timed=False)

    def test_a_photograph_stays_on_one_side(self):
        SCRIPT["main"](SOURCE)
        for label in ("asphalt", "sett"):
            train, val = ([path.stem[2:] for path in (OUT / split / label).iterdir()] for split in ("train", "val"))
            self.assertEqual((len(train), len(val), {*train} & {*val}), (60, 15, set()))
        with Image.open(next(OUT.rglob("*.jpg"))) as image:
            self.assertEqual((image.format, image.size), ("JPEG", (192, 96)))
        self.assertRaisesRegex(SystemExit, "exists already", SCRIPT["main"], SOURCE)

    def test_mistakes_leave_nothing(self):
        self.assertRaisesRegex(SystemExit, "no class folders", SCRIPT["main"], Path("nowhere"))
        (SOURCE / "sett/0-0.png").write_bytes(b"")
        self.assertRaisesRegex(SystemExit, "0-0.png", SCRIPT["main"], SOURCE)
        self.assertEqual([*OUT.parent.iterdir()], [])
