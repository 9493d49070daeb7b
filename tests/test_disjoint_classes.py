"""The study's partition in which machines share no class."""

import runpy
from pathlib import Path

import numpy as np
import pytest

PARTITION = runpy.run_path(str(Path(__file__).parents[1] / "config/study/disjoint_classes.py"))["disjoint_classes"]


@pytest.mark.parametrize("machines", [2, 4])
def test_a_class_is_on_all_workers_of_one_machine(machines):
    labels = np.repeat(np.arange(10), 100)
    shards = PARTITION(labels, [], 8, np.random.default_rng(0), machines)
    assert sorted(np.concatenate(shards)) == list(range(1000))
    holds = np.array([np.isin(range(10), labels[shard]) for shard in shards]).reshape(machines, -1, 10)
    assert (holds.all(axis=1) == holds.any(axis=1)).all()
    assert holds.any(axis=1).sum(axis=0).tolist() == [1] * 10
