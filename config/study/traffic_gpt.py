"""The comparison at equal traffic with a small GPT. equal_traffic.py runs it, and resumes it from its table."""

import json
import math
from collections.abc import Sequence
from itertools import islice, product
from pathlib import Path

import torch
from rscd_nb.study.small_tasks import CONTEXT, TASKS, append, stored
from tqdm import tqdm
from traffic_arms import Arm, Keys
from traffic_tuning import SEEDS, TUNING_SEED, finalists, search, widen

from rscd_nb.algorithms.simulate import make_workers
from rscd_nb.analysis.study import RECORDS
from rscd_nb.config import TrainConfig
from rscd_nb.core import write_atomic
from rscd_nb.distributed.comm.process_group import World, process_group

LOSSES = Path("runs/equal_traffic/equal_traffic_gpt.csv")
RECORDED = Path(RECORDS, LOSSES.name)
BATCH, STEPS, TUNING_STEPS, WARM_UP = 4, 3150, 875, 175  # sequences per machine; the image task's steps
RECIPE = dict(model="gpt", crop=CONTEXT, optimizer="adamw", beta2=0.95, weight_decay=0.05, label_smoothing=0.0)


def config_of(arm: Arm, tuned: Keys, steps: int) -> TrainConfig:
    """A training whose epochs are as long as its warm-up."""
    keys = arm.keys | tuned
    params = {key.removeprefix("params."): keys.pop(key) for key in [*keys] if key.startswith("params.")}
    workers = arm.machines if keys.get("strategy") else 1  # without BatchNorm, All-Reduce equals one large batch
    lengths = dict(batch_size=BATCH * arm.machines, epochs=steps // WARM_UP, warmup_epochs=1, sync_epochs=0)
    return TrainConfig(**RECIPE, **lengths, **keys, params=params, simulate=workers)


def train(arm: Arm, tuned: Keys, steps: int, seed: int) -> dict[str, float]:
    """The validation loss of the averaged model, and the bits that a machine sent per weight and step."""
    cfg, task, world = config_of(arm, tuned, steps), TASKS["GPT"], World.from_env("cpu")
    per_epoch = math.ceil(WARM_UP * (arm.shares[tuned["sync_every"]] if arm.shares else 1))
    torch.manual_seed(seed)
    with process_group(world):
        parallel = make_workers(model := task.model(), cfg, per_epoch, world)
        for batch in islice(task.batches(cfg.batch_size, torch.Generator().manual_seed(seed)), per_epoch * cfg.epochs):
            parallel.train_batch(*batch)
        bits = 8 * parallel.bytes_sent / per_epoch / cfg.epochs / sum(p.numel() for p in model.parameters())
        with torch.no_grad():
            loss = task.score(parallel.averaged())["loss"]
        parallel.close()
    return {"loss": loss if math.isfinite(loss) else math.inf, "bits": bits}


def loss_of(arm: Arm, tuned: Keys, seed: int = TUNING_SEED) -> float:
    """Train, unless the table has this run."""
    steps = TUNING_STEPS if seed == TUNING_SEED else STEPS
    key = {"arm": arm.name, "setting": json.dumps(tuned, sort_keys=True), "steps": steps, "seed": seed}
    if not stored(LOSSES, **key):
        append(LOSSES, key | train(arm, tuned, steps, seed))
    return stored(LOSSES, **key)[0]["loss"]


def compare_on_gpt(arms: Sequence[Arm]) -> None:
    """Tune each method, and train its best setting with the seeds of the image task."""
    if RECORDED.is_file() and not LOSSES.is_file():
        write_atomic(LOSSES, RECORDED.read_text())
    torch.set_num_threads(1)
    for arm in tqdm(arms, unit="method"):
        tried = widen(arm, search(arm, loss_of)[0], loss_of)[0]
        for tuned, seed in product(finalists(arm, tried), SEEDS):
            loss_of(arm, tuned, seed)
