"""The accuracy that all runs reach."""

from rscd_nb.analysis.runs import Run

__all__ = ["common_target"]


def common_target(
    runs: list[Run],  # of one setting
) -> int | None:  # percent; None: some arm stays below 5
    "The highest whole percent that every run reaches: a lower one could be an early epoch's luck."
    least = min(max(m["top1"] for m in run.metrics if m["kind"] == "epoch") for run in runs)
    return int(least) if least >= 5 else None
