"""The automatic schedule against All-Reduce and DiLoCo, with a small GPT on ResNet-50's schedules at 60 ms per step.

    python config/study/stream_language.py train   validation losses, with simulated workers (about an hour)
    python config/study/stream_language.py time    step times at a GPU's pace (7 minutes on an idle machine)

Each appends to a table in runs/, and resumes from it. The text is Python's own documentation, so losses are comparable
only within one version of Python. The records are from 3.11.7."""

import json
import sys
from pathlib import Path
from typing import Any

import pandas as pd
import torch
from tqdm import tqdm

from rscd_nb.algorithms.simulate import make_workers
from rscd_nb.benchmarks.bench import company
from rscd_nb.benchmarks.language import texts
from rscd_nb.benchmarks.netbench import bench_network, network_table
from rscd_nb.config import TrainConfig
from rscd_nb.core import write_atomic
from rscd_nb.distributed.auto_schedule import Conditions, choose_schedule, for_replicas
from rscd_nb.distributed.process_group import World, process_group
from rscd_nb.methods import settings_of
from rscd_nb.models.gpt import GPT, random_batch
from rscd_nb.training.track import provenance

LOSSES, STEP_TIMES = Path("runs/stream_losses.csv"), Path("runs/stream_step_times.csv")
LINKS = {100: 0.01, 1000: 0.001, 30: 0.05}  # Mbit/s -> seconds one way
STEP, RESNET50 = 0.06, 23_600_000  # seconds, weights
STEPS, EVALUATIONS, CONTEXT, BATCH = 1560, 12, 32, 16  # as many steps as in stream.toml
OUTER_STEPS = (1.0, 0.0), (1.0, 0.3), (0.7, 0.6), (0.6, 0.8)  # learning rates and momenta to tune over
TUNING_SEED = 0
Setting = dict[str, Any]


def stored(table: Path, **key: Any) -> list[dict[str, Any]]:
    """The rows of a table that have these values."""
    rows = pd.read_csv(table).to_dict("records") if table.exists() else []
    return [row for row in rows if key.items() <= row.items()]


def append(table: Path, rows: pd.DataFrame) -> None:
    rows = rows.assign(commit=str(provenance()["git_commit"])[:12])
    write_atomic(table, pd.concat([pd.DataFrame(stored(table)), rows]).to_csv(index=False, float_format="%.5g"))


def train(setting: Setting, replicas: int, seed: int) -> dict[str, float]:
    """Validation loss of the averaged model, by step. A seed gives all methods the same weights and global batches."""
    torch.manual_seed(seed)
    recipe = {"optimizer": "adamw", "lr": 4e-3, "beta2": 0.95, "weight_decay": 0.05, "label_smoothing": 0.0}
    recipe |= {"model": "gpt", "crop": CONTEXT}
    cfg = TrainConfig(**recipe, **setting, simulate=replicas, batch_size=BATCH, epochs=8, warmup_epochs=1)
    parallel = make_workers(GPT(context=CONTEXT, width=48, depth=2, heads=2), cfg, STEPS // 8, World.from_env("cpu"))
    (text, held_out), draw, losses = texts(), torch.Generator().manual_seed(seed), {}
    pieces = held_out.unfold(0, CONTEXT + 1, CONTEXT)
    for step in range(1, STEPS + 1):
        parallel.train_batch(*random_batch(text, BATCH, CONTEXT, draw))
        if step % (STEPS // EVALUATIONS) == 0:
            with torch.no_grad():
                logits = parallel.averaged()(pieces[:, :-1])
            losses[str(step)] = torch.nn.functional.cross_entropy(logits, pieces[:, 1:]).item()
    parallel.close()
    return losses


def final_loss(method: str, setting: Setting, replicas: int, seed: int, mbit: int = 0) -> float:
    """Train, unless the table has this run. `mbit` is 0 for a setting that does not depend on the link."""
    key = {"method": method, "replicas": replicas, "mbit": mbit, "seed": seed, "setting": json.dumps(setting)}
    if not stored(LOSSES, **key):
        with process_group(World.from_env("cpu")):
            append(LOSSES, pd.DataFrame([key | train(setting, replicas, seed)]))
    return stored(LOSSES, **key)[0][str(STEPS)]


def automatic(mbit: int, replicas: int) -> Setting:
    """What sync_every="auto" chooses in a script."""
    schedule = choose_schedule(Conditions(STEP, mbit * 1e6 / 8, 2 * LINKS[mbit]), RESNET50, "int2")
    chosen = {name: value for name, value in for_replicas(schedule, replicas)._asdict().items() if value is not None}
    return {"strategy": "gossip", "wire": chosen.pop("compression"), "correct_noise": True} | chosen


def tuned_streaming(mbit: int, replicas: int) -> Setting:
    """The best Streaming DiLoCo: each fragment goes to all replicas, as often as the link allows."""

    def loss(setting: Setting) -> float:
        return final_loss("Streaming DiLoCo", setting, replicas, TUNING_SEED, mbit)

    def fitting(wire: str) -> Setting:
        chosen = choose_schedule(Conditions(STEP, mbit * 1e6 / 8, 2 * LINKS[mbit]), (replicas - 1) * RESNET50, wire)
        transfer = Conditions(STEP, mbit * 1e6 / 8, 0).transfer((replicas - 1) * RESNET50, wire)
        interval = max(chosen.sync_every, round(transfer / STEP / 0.9))  # also beyond the cap of auto
        return {
            "wire": wire,
            "sync_every": interval,
            "overlap": max(chosen.overlap, automatic(mbit, replicas)["overlap"]),
        }

    base = {"strategy": "gossip", "topology": "complete"} | fitting("int2")
    candidates = OUTER_STEPS[:-1] if base["sync_every"] < 10 else OUTER_STEPS[1:]
    best = min((base | {"outer_lr": lr, "outer_momentum": beta} for lr, beta in candidates), key=loss)
    return min([best, best | fitting("int4")], key=loss)


def train_all(mbit: int, replicas: int) -> None:
    for seed in range(1, 6) if mbit == 100 else ():
        final_loss("All-Reduce", {}, 2, seed)  # the same for any number of replicas
        final_loss("auto", automatic(mbit, replicas), replicas, seed, mbit)
        fixed = automatic(mbit, replicas) | {"outer_lr": 0.6, "outer_momentum": 0.8}
        if replicas == 2:
            final_loss("fixed outer step", fixed, replicas, seed, mbit)
        else:  # the cost of the interval alone
            final_loss("exact", fixed | {"topology": "complete", "wire": "fp32"}, replicas, seed, mbit)
    for seed in range(1, 4):
        final_loss("auto", automatic(mbit, replicas), replicas, seed, mbit)
        final_loss("DiLoCo", settings_of("diloco"), replicas, seed)
        final_loss("Streaming DiLoCo", tuned_streaming(mbit, replicas), replicas, seed, mbit)


def time_all(mbit: int, replicas: int) -> None:
    if stored(STEP_TIMES, mbit=mbit, replicas=replicas):
        return
    methods = {"auto": {"strategy": "gossip", "sync_every": "auto"}, "DiLoCo": settings_of("diloco")}
    methods["Streaming DiLoCo"] = tuned_streaming(mbit, replicas)
    record = bench_network([f"{mbit}mbit"], replicas, methods, "resnet50", blocks=1, latency=LINKS[mbit], sleep=STEP)
    if load := company(record):
        sys.exit(load)
    append(STEP_TIMES, network_table(record)[["method", "mbit", "seconds"]].assign(replicas=replicas))


if __name__ == "__main__":
    if sys.argv[1:] not in (["train"], ["time"]):
        sys.exit(__doc__)
    torch.set_num_threads(1)
    stage, table = (train_all, LOSSES) if sys.argv[1] == "train" else (time_all, STEP_TIMES)
    for case in tqdm([(mbit, replicas) for mbit in LINKS for replicas in (4, 2)]):
        stage(*case)
    print(f"the results are in {table}")
