"""The strongest label skew between machines, as a custom partition."""

from collections.abc import Sequence

import numpy as np


def disjoint_classes(
    labels: np.ndarray, paths: Sequence[str], workers: int, rng: np.random.Generator, machines: int = 2
) -> list[np.ndarray]:
    """Each machine has classes of its own, whose images it splits IID over its workers."""
    shards = []
    for classes in np.array_split(rng.permutation(np.unique(labels)), machines):
        shards += np.array_split(rng.permutation(np.flatnonzero(np.isin(labels, classes))), workers // machines)
    return shards
