"""A method has one name in a report, and a new run refuses a key that its method ignores."""

import numpy as np
import pytest
from invented_runs import invent, write

from rscd_nb.algorithms.registry import check_unused_keys
from rscd_nb.analysis.row_styles import row_styles
from rscd_nb.base.method_types import RULES
from rscd_nb.base.methods import LOOKS
from rscd_nb.config import Config, DataConfig, TrainConfig
from rscd_nb.core import UserError
from rscd_nb.reporting.run_set import load_run_set
from rscd_nb.reporting.update_rules import methods_section
from rscd_nb.training.checks import plan

NAMED = {
    "local SGD": dict(strategy="diloco", sync_every=8, outer_lr=1, outer_momentum=0),
    "DiLoCo": dict(strategy="diloco", sync_every=8),
    "Streaming DiLoCo": dict(strategy="diloco", sync_every=8, fragments=4, overlap=1),
    "overlapped Streaming DiLoCo": dict(strategy="overlapped-diloco"),
    "DDP": dict(strategy="mine.py:DDP"),
}


def test_tables_method_and_figures_agree(tmp_path):
    for k, settings in enumerate(NAMED.values()):
        write(tmp_path, *invent(f"run{k}", Config(train=TrainConfig(**settings)), np.random.default_rng(k)))
    report = load_run_set(tmp_path)
    assert {row.method for row in report.rows} == {*NAMED}
    text = "\n".join(block for block in methods_section(report) if isinstance(block, str)).lower()
    assert all(f"**{name.lower()}**" in text for name in NAMED)
    colors = {name: style["color"] for name, style in row_styles(report.rows).items()}
    assert colors["local SGD"] == LOOKS["local-sgd"].colours[0] and colors["DDP"] not in LOOKS["allreduce"].colours


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        (dict(strategy="gossip", sync_every=16, outer_lr=0.7), "outer_lr 0.7 has no effect.*set train.overlap"),
        (dict(strategy="gossip", wire="int2", wire_rank=4), "wire_rank 4 has no effect"),
        (dict(strategy="allreduce", topology="ring"), "topology ring has no effect on All-Reduce"),
        (dict(strategy="qgm", optimizer="sgd", outer_momentum=0.5), "outer_momentum 0.5 has no effect"),
    ],
)
def test_ignored_key_is_refused_unless_the_run_has_begun(tmp_path, settings, why):
    cfg = Config(data=DataConfig(root=tmp_path / "none", loader="torchvision"), train=TrainConfig(**settings))
    with pytest.raises(UserError, match=why):
        plan(cfg, 2, 2)
    with pytest.raises(UserError, match="there is no data folder"):
        plan(cfg, 2, 2, trained_on="a digest")


@pytest.mark.parametrize("strategy", ["allreduce", "gossip", "diloco", "decent-dp", *RULES])
def test_configuration_of_a_run_folder_is_accepted(strategy):
    written = TrainConfig(strategy=strategy).model_dump(exclude_none=True)
    check_unused_keys(cfg := TrainConfig(**written))
    check_unused_keys(Config(train=TrainConfig(strategy=strategy)).with_former_defaults().train)
    assert cfg.method == TrainConfig(strategy=strategy).method
