"""The study's partition with label skew and equal shards."""

import runpy
from pathlib import Path

import numpy as np
import pytest

from rscd_nb.data.partition import shares
from rscd_nb.data.pipeline import dirichlet

equal_shards = runpy.run_path(str(Path(__file__).parents[1] / "config/study/equal_shards.py"))["equal_shards"]


@pytest.mark.parametrize("seed", range(3))
def test_sizes_are_equal_and_the_skew_remains(seed):
    labels = np.repeat(np.arange(10), 400)
    equal = equal_shards(labels, [], 8, np.random.default_rng(seed))
    assert sorted(np.concatenate(equal)) == list(range(4000))
    assert [len(shard) for shard in equal] == pytest.approx([500] * 8, abs=5)
    drawn = dirichlet(labels, 8, np.random.default_rng(seed), alpha=0.1)
    before, after = (abs(shares(labels, shards, 10) - 0.1).sum(axis=0).mean() / 2 for shards in (drawn, equal))
    assert after == pytest.approx(before, abs=0.1)  # total variation distance from the overall class frequencies
