"""A changed record changes the front page, or stops it where a claim no longer holds."""

import json
import shutil
import tempfile
import unittest
from pathlib import Path

from rscd_nb.analysis.report import write_readme
from rscd_nb.analysis.report_readme import is_filled
from rscd_nb.core import UserError

ROOT = Path(__file__).resolve().parents[2]
DECENT, DILOCO = (f"records/pavements_grouped-{arm}.jsonl" for arm in ("decent_dp", "diloco"))


def is_headline(record: dict) -> bool:
    return "resnet50" in record["config"]["train"]["model"] and record["data"]["split"] == "IID"


def edit(path: Path, change) -> None:
    """Change the records of a packed file."""
    runs = [json.loads(line) for line in path.read_text().splitlines()]
    for run in runs:
        change(run)
    path.write_text("".join(json.dumps(run) + "\n" for run in runs))


def set_final_top1(run: dict, top1: float) -> None:
    """In the record, and in the last validation, from which the front page takes it."""
    last = [line for line in run["metrics"] if line["kind"] == "epoch"][-1]
    run["record"]["final"]["top1"] = last["top1"] = top1


class Pages(unittest.TestCase):
    """The front page from a copy of the records."""

    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.reports, self.readme = Path(folder.name) / "reports", Path(folder.name) / "README.md"
        shutil.copytree(ROOT / "reports/records", self.reports / "records")

    @unittest.skipIf(is_filled(ROOT / "README.md"), "the README has a user's own results")
    def test_changed_number_is_shown(self):
        def improve(run):
            if is_headline(run["record"]):
                set_final_top1(run, 77.7)

        edit(self.reports / DECENT, improve)
        write_readme(self.reports, self.readme)
        changed = set(self.readme.read_text().splitlines()) ^ set((ROOT / "README.md").read_text().splitlines())
        self.assertEqual(len(changed), 2, "one line, before and after")
        self.assertRegex(self.readme.read_text(), r"\| decent-dp .*\| 77\.7\b")

    def test_claim_without_support_stops_the_page(self):
        def spoil(run):
            for line in run["metrics"]:
                if line["kind"] == "epoch":
                    line["top1"] -= 20

        edit(self.reports / DILOCO, spoil)
        with self.assertRaisesRegex(UserError, "index.ipynb claims what the records do not say: DiLoCo is the fastest"):
            write_readme(self.reports, self.readme)
        self.assertFalse(self.readme.exists())
