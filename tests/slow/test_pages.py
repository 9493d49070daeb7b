"""A changed record changes the front page, or stops it where a claim no longer holds."""

import json
import shutil
import tempfile
import unittest
from pathlib import Path

from rscd_nb.analysis.report import write_readme
from rscd_nb.core import UserError

ROOT = Path(__file__).resolve().parents[2]
ALLREDUCE, DECENT, DILOCO = (f"records/pavements_grouped-{arm}.jsonl" for arm in ("allreduce", "decent_dp", "diloco"))


def is_headline(record: dict) -> bool:
    return "resnet50" in record["config"]["train"]["model"] and record["data"]["split"] == "IID"


def edit(path: Path, change) -> None:
    """Change the records of a packed file."""
    runs = [json.loads(line) for line in path.read_text().splitlines()]
    for run in runs:
        change(run)
    path.write_text("".join(json.dumps(run) + "\n" for run in runs))


class Pages(unittest.TestCase):
    """The front page from a copy of the records."""

    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.reports, self.readme = Path(folder.name) / "reports", Path(folder.name) / "README.md"
        shutil.copytree(ROOT / "reports/records", self.reports / "records")

    def test_changed_number_is_shown(self):
        runs = [json.loads(line)["record"] for line in (self.reports / ALLREDUCE).read_text().splitlines()]
        reference = {run["seeds"]["train"]: run["final"]["top1"] for run in runs if is_headline(run)}

        def worsen(run):
            if is_headline(record := run["record"]):
                record["final"]["top1"] = reference[record["seeds"]["train"]] - 7

        edit(self.reports / DECENT, worsen)
        write_readme(self.reports, self.readme)
        changed = set(self.readme.read_text().splitlines()) ^ set((ROOT / "README.md").read_text().splitlines())
        self.assertEqual(len(changed), 2, "one line, before and after")
        self.assertRegex(self.readme.read_text(), r"\| decent-dp .*\| -7\.0\b")

    def test_claim_without_support_stops_the_page(self):
        def spoil(run):
            run["record"]["final"]["top1"] -= 20

        edit(self.reports / DILOCO, spoil)
        with self.assertRaisesRegex(UserError, "index.ipynb claims what the records do not say: DiLoCo ends higher"):
            write_readme(self.reports, self.readme)
        self.assertFalse(self.readme.exists())
