"""The confirming seeds and the missing records of a question."""

from rscd_nb.analysis.study import Question, Source
from rscd_nb.methods import in_words

__all__ = ["confirming_seeds", "standing"]


def confirming_seeds(
    question: Question,  # with sweeps whose names end in `_confirm`
) -> dict[tuple[str, int], dict[str, set[int]]]:  # data set and workers -> arm in words -> seeds
    "Seeds that were named for an arm before it was run with them."
    named: dict[tuple[str, int], dict[str, set[int]]] = {}
    for sweep in question.sweeps:
        if sweep.path.stem.endswith("_confirm"):
            for data, train in ((cfg.data.root.name, cfg.train) for cfg in map(sweep.config, range(len(sweep)))):
                named.setdefault((data, train.simulate or question.workers), {}).setdefault(
                    in_words(train.model_dump(mode="json")), set()
                ).add(train.seed)
    return named


def standing(
    sources: list[Source],  # as `sources_of` gives
    answered: bool = True,  # something can be said
) -> str:  # empty if all is there
    "The records that a question lacks, in a sentence."
    counts = {kind: [s for s in sources if s.kind == kind] for kind in ("runs", "bench")}
    if not any(s.todo for s in sources):
        return ""
    said = [
        f"{sum(len(s.records) for s in some)} of {sum(s.wanted for s in some)} "
        f"{'runs' if kind == 'runs' else 'benches'}"
        for kind, some in counts.items()
        if any(s.todo for s in some)
    ]
    return f"Not yet answered{' in full' * answered}: {' and '.join(said)} are there."
