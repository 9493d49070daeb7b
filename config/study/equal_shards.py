"""Label skew without quantity skew, as a custom partition."""

from collections.abc import Sequence

import numpy as np

SINKHORN_ITERATIONS = 10_000


def equal_shards(
    labels: np.ndarray, paths: Sequence[str], workers: int, rng: np.random.Generator, alpha: float = 0.1
) -> list[np.ndarray]:
    """The Dirichlet partition of the same seed, with its proportions scaled so that all shards have the same size."""
    members, drawn = [], []
    for label in np.unique(labels):
        members.append(rng.permutation(np.flatnonzero(labels == label)))
        drawn.append(rng.dirichlet(np.full(workers, alpha)))
    counts = np.maximum(drawn, 1e-30)  # (classes, workers); scaling cannot change a zero
    class_sizes = np.array([[len(images)] for images in members])
    for _ in range(SINKHORN_ITERATIONS):
        counts /= counts.sum(axis=0)
        counts *= class_sizes / counts.sum(axis=1, keepdims=True)
    cuts = counts.cumsum(axis=1).round().astype(int)[:, :-1]
    return [np.concatenate(chunks) for chunks in zip(*map(np.split, members, cuts))]
