"""nbdev's commands write the README that `make reports` writes."""

import os
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import pytest
import quarto

from rscd_nb.analysis.report_readme import is_filled

pytestmark = pytest.mark.nightly

ROOT = Path(__file__).resolve().parents[2]


def other_notebooks(_: str, names: list[str]) -> list[str]:
    """All notebooks but the index: nbdev would process each of them."""
    return [name for name in names if name.endswith(".ipynb") and name != "index.ipynb"]


class Readme(unittest.TestCase):
    """A copy of the repository, in which the index has been edited."""

    @unittest.skipIf(is_filled(ROOT / "README.md"), "the README has a user's own results")
    def test_has_the_edit_and_the_results(self):
        if not (quarto.find() or any(map(shutil.which, quarto.CLIENTS))):
            self.skipTest("there is no Quarto, and no micromamba to install it")
        quarto.find_or_install()
        copy = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name in ("nbs", "rscd_nb", "reports", "config", "docs", ".ci"):
            shutil.copytree(ROOT / name, copy / name, ignore=other_notebooks)
        for name in ("settings.ini", "README.md", "CONTRIBUTING.md", "CHANGELOG.md", "CITATION.cff"):
            shutil.copy(ROOT / name, copy)
        index, edit = copy / "nbs/index.ipynb", ("## Limits", "## Known limits")
        index.write_text(index.read_text().replace(*edit))
        activated = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        subprocess.run(["nbdev_readme"], cwd=copy, env=activated | {"PYTHONPATH": str(copy)}, check=True)
        readme = (copy / "README.md").read_text()
        self.assertIn(edit[1], readme)
        self.assertEqual(readme, (ROOT / "README.md").read_text().replace(*edit))
