"""Runs that a release has stopped go on in this version, and reports are made of what it finished."""

import json
import unittest

from kept import config_of, run_in, unpack

from rscd_nb.analysis.report import write_reports
from rscd_nb.inference.classifier import load_classifier
from rscd_nb.jobs.launch import launch

PROMISED = "507069c"  # the release whose records' keys stay


def keys(value, at: str = "") -> set[str]:
    """The paths of all keys of a record."""
    if not isinstance(value, dict):
        return {at}
    return {at}.union(*(keys(inner, f"{at}.{key}") for key, inner in value.items()))


def lines(run) -> list[dict]:
    return [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]


class Stored(unittest.TestCase):
    """Stopped runs, and reports."""

    @classmethod
    def setUpClass(cls):
        cls.folders = unpack(cls)

    def test_stopped_run_goes_on(self):
        for release, folder in self.folders.items():
            with self.subTest(release):
                run = run_in(folder / "stopped")
                before = lines(run)
                self.assertEqual(launch(config_of(run), 2, folder / "stopped"), run)
                after = lines(run)
                self.assertEqual(after[: len(before)], before)
                steps = [line["step"] for line in after if line["kind"] == "step"]
                self.assertEqual(steps, list(range(1, len(steps) + 1)))
                self.assertEqual(json.loads((run / "record.json").read_text())["steps"], len(steps))
                self.assertFalse(load_classifier(run).upright)  # it began with photographs as they are stored
                if release == PROMISED:
                    self.check_keys(run_in(folder / "finished"), run)

    def check_keys(self, old, new):
        """The record and the metrics of a run have all keys that they had in an older one."""
        records = [json.loads((run / "record.json").read_text()) for run in (old, new)]
        self.assertLessEqual(keys(records[0]), keys(records[1]))
        for kind in ("step", "epoch"):
            last = [[line for line in lines(run) if line["kind"] == kind][-1] for run in (old, new)]
            self.assertLessEqual(keys(last[0]), keys(last[1]))

    def test_report(self):
        for release, folder in self.folders.items():
            with self.subTest(release):
                write_reports(folder / "finished", folder / "report")
                self.assertIn("finished", (folder / "report" / "runs.csv").read_text())
