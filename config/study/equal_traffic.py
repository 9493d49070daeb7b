"""Tune and train the methods of equal_traffic.md, three runs at a time.

    python config/study/equal_traffic.py CIFAR10   (about a day on two cores; the same command resumes)

CIFAR10 is the folder of config/data/cifar10.toml, with train/ and test/, or train.zip and test.zip. Runs in runs/ and
in reports/records count as done. The sweeps of all runs so far are written to runs/equal_traffic."""

import math
import shutil
import sys
import zipfile
from functools import partial
from itertools import product
from pathlib import Path, PurePosixPath

import tomli_w
from traffic_arms import DEFAULT_AND_FREE_LINK, IN_GOSSIPS_TIME, SETTINGS, SLOW_OPPONENTS, TRIALS, Arm, Keys
from traffic_gpt import compare_on_gpt
from traffic_tuning import SEEDS, TUNING_SEED, best_of, finalists, search, second_rate, widen

from rscd_nb.analysis.runs import Run, load_diverged
from rscd_nb.analysis.study import RECORDS, by_experiment, experiment_of, load_both
from rscd_nb.config import Config, load_config
from rscd_nb.core import Stopped, UserError, write_atomic
from rscd_nb.jobs.sweep import load_sweep, run_side_by_side
from rscd_nb.study.equal_traffic import scored_trainings

RUNS, IMAGES = Path("runs"), Path("data/cifar10_held_out")
DATA, TRAIN = "config/data/cifar10_held_out.toml", "config/train/cifar10.toml"
HELD_OUT, BATCH = 500, 32  # per class, and per machine
TUNING_EPOCHS, EPOCHS, ONE_MACHINE_EPOCHS = 5, 18, (2, 4, 9, 18)
JOBS = 3  # on two cores, so that none idles during the last of an odd number of runs


def cell(arm: Arm, tuned: Keys, epochs: int = TUNING_EPOCHS, seed: int = TUNING_SEED) -> Keys:
    """A run, as the keys of a sweep. Only the runs that are compared are scored on the test set."""
    is_tuning, batch = seed == TUNING_SEED, BATCH * arm.machines * arm.keys.get("accumulate", 1)
    keys = dict(name=f"{'tuning_' * is_tuning}{arm.name}", simulate=arm.machines, batch_size=batch)
    if arm.shares:
        keys["warmup_epochs"] = share = arm.shares[tuned["sync_every"]]
        epochs = math.ceil(round(share * epochs, 6))
    keys |= arm.keys | tuned | dict(epochs=epochs, eval_every=epochs if is_tuning else 3, seed=seed)
    return {f"train.{key}": value for key, value in keys.items()} | {
        "data.partition_seed": seed,
        "data.test": not is_tuning,
    }


def config_of(keys: Keys) -> Config:
    overrides = [f"{key}={str(value).lower() if isinstance(value, bool) else value}" for key, value in keys.items()]
    return load_config(DATA, TRAIN, overrides)


def run_of(keys: Keys, known: dict[str, Run]) -> Run | None:
    return known.get(experiment_of(config_of(keys), 1))


def tuning_loss(known: dict[str, Run], arm: Arm, point: Keys) -> float | None:
    if not (run := run_of(cell(arm, point), known)):
        return None
    return math.inf if "diverged_at" in run.record else run.record["final"]["val_loss"]


def chosen(arm: Arm, known: dict[str, Run]) -> list[Keys]:
    """The settings that are compared, once the tuning has finished."""
    arm = arm.control_of or arm
    tried = search(arm, partial(tuning_loss, known))[0]
    return finalists(arm, tried) if len(tried) == arm.trials else []


def cells_of(arm: Arm, known: dict[str, Run]) -> tuple[list[Keys], list[Keys]]:
    """The tuning runs up to the first that is missing, and once none is, the runs that are compared."""
    tuning = [cell(arm, point) for point in search(arm, partial(tuning_loss, known))[1]]
    lengths = ONE_MACHINE_EPOCHS if arm.machines == 1 else [EPOCHS]
    return tuning, [cell(arm, *run) for run in product(chosen(arm, known), lengths, SEEDS)]


def winner_cells(arms: list[Arm], known: dict[str, Run]) -> list[Keys]:
    """The runs that repeat the most accurate method with reduce-scatter, as long as that is one that all-gathers."""
    rows, repeated = [cells_of(arm, known)[1] for arm in arms if arm.trials >= TRIALS], []
    while rows and all(rows) and all(run_of(keys, known) for row in rows for keys in row):
        row = max(rows, key=lambda row: sum(run.record["test"]["top1"] for keys in row if (run := run_of(keys, known))))
        if row[0].get("train.strategy") != "diloco" or row[0]["train.simulate"] == 2 or "train.exchange" in row[0]:
            break
        row[:] = [keys | {"train.exchange": "reduce-scatter"} for keys in row]
        repeated += row
    return repeated


def further_cells(arm: Arm, known: dict[str, Run]) -> tuple[list[Keys], list[Keys]]:
    """The runs of the wider search, and once it has finished, those of its best setting and of twice its rate."""
    if not (arm.has_second_rate and (first := chosen(arm, known))):
        return [], []
    loss_of = partial(tuning_loss, known)
    tried, points = widen(arm, search(arm, loss_of)[0], loss_of)
    is_finished = len(tried) == arm.trials + len(points)
    settings = [point for point in (best_of(tried)[0], *second_rate(arm, tried)) if is_finished and point not in first]
    return [cell(arm, point) for point in points], [cell(arm, point, EPOCHS, s) for point in settings for s in SEEDS]


def stages(arms: list[Arm], known: dict[str, Run]) -> list[list[Keys]]:
    """A setting's tuning runs, the runs that are compared, and the winner's repetition, as far as they are known."""
    cells = [part(arm, known) for part in (cells_of, further_cells) for arm in arms]
    tuning, compared = ([keys for parts in cells for keys in parts[stage]] for stage in (0, 1))
    return [tuning, compared, winner_cells(arms, known)]


def best_arms(known: dict[str, Run]) -> list[Arm]:
    """All-Reduce, our default and the two best opponents of eight machines, each starting from its best setting."""
    compared = [cells_of(arm, known)[1] for arm in DEFAULT_AND_FREE_LINK + SLOW_OPPONENTS]
    if not all(cells and all(run_of(keys, known) for keys in cells) for cells in compared):
        return []
    rows = {seeds[0].record["arm"]: seeds for seeds in scored_trainings([*known.values()])}
    ranked = sorted(SLOW_OPPONENTS, key=lambda arm: -sum(run.record["test"]["top1"] for run in rows[arm.name]))
    in_time = next(arm for arm in ranked if arm.name in IN_GOSSIPS_TIME)
    other = next(arm for arm in ranked if arm is not in_time)
    return [
        arm.starting_from(point)
        for arm in [*DEFAULT_AND_FREE_LINK, in_time, other]
        for point in chosen(arm, known)
        if run_of(cell(arm, point, EPOCHS, SEEDS[0]), known) in rows[arm.name] or not arm.shares
    ]


def write_sweep(name: str, cells: list[Keys]) -> Path:
    rows = ["    { " + ", ".join(tomli_w.dumps(keys).splitlines()) + " }," for keys in cells]
    lines = [
        "# Written by config/study/equal_traffic.py, which also prepares the images.",
        f'data = ["{DATA}"]',
        f'train = ["{TRAIN}"]',
        "\n[set]\nrun = [",
        *rows,
        "]\n",
    ]
    return write_atomic(RUNS / "equal_traffic" / f"{name}.toml", "\n".join(lines))


def known_runs() -> dict[str, Run]:
    """The finished runs, and the tuning runs that diverged."""
    diverged = load_diverged(RECORDS) + load_diverged(RUNS)
    tuning = [run for run in diverged if run.record["config"]["train"]["seed"] == TUNING_SEED]
    return by_experiment(tuning + load_both(RUNS)[0])


def train_next(arms: list[Arm]) -> bool:
    """Train the missing runs of a setting's first incomplete stage. Returns whether there were any."""
    known = known_runs()
    everything = [stages(setting, known) for setting in SETTINGS.values()]
    write_sweep("equal_traffic_tuning", [keys for tuning, _, _ in everything for keys in tuning])
    write_sweep("equal_traffic", [keys for _, compared, repeated in everything for keys in compared + repeated])
    for cells in stages(arms, known):
        if missing := [keys for keys in cells if not run_of(keys, known)]:
            run_side_by_side(load_sweep(write_sweep("next", missing)), [*range(len(missing))], JOBS, 1, RUNS)
            if not any(run_of(keys, known_runs()) for keys in missing):
                raise UserError(f"none of {len(missing)} runs has finished; see rscd runs.")
            return True
    return False


def source_images(source: Path, split: str) -> dict[tuple[str, ...], bytes]:
    """The JPEG files of a split, by class and name."""
    if (source / split).is_dir():
        return {path.parts[-2:]: path.read_bytes() for path in (source / split).glob("*/*.jpg")}
    if not zipfile.is_zipfile(source / f"{split}.zip"):
        raise UserError(f"{source} has neither {split}/ nor {split}.zip; see config/data/cifar10.toml.")
    with zipfile.ZipFile(source / f"{split}.zip") as archive:
        return {
            PurePosixPath(name).parts[-2:]: archive.read(name) for name in archive.namelist() if name[-4:] == ".jpg"
        }


def hold_out(source: Path) -> None:
    """Copy CIFAR-10 to `IMAGES`, with the last training images of each class in val/."""
    splits, partial = {split: source_images(source, split) for split in ("train", "test")}, IMAGES.with_suffix(".part")
    if [*map(len, splits.values())] != [50_000, 10_000]:
        raise UserError(f"{source} does not have 50,000 training and 10,000 test images; see config/data/cifar10.toml.")
    held_out = [
        key
        for label in {key[0] for key in splits["train"]}
        for key in sorted(k for k in splits["train"] if k[0] == label)[-HELD_OUT:]
    ]
    splits["val"] = {key: splits["train"].pop(key) for key in held_out}
    shutil.rmtree(partial, ignore_errors=True)
    for split, images in splits.items():
        for (label, name), content in images.items():
            (partial / split / label).mkdir(parents=True, exist_ok=True)
            (partial / split / label / name).write_bytes(content)
    partial.rename(IMAGES)


def main(source: str = "data/cifar10") -> None:
    if not IMAGES.is_dir():
        hold_out(Path(source))
    for name, arms in SETTINGS.items():
        print(name, flush=True)
        while train_next(arms):
            pass
    print("the GPT", flush=True)
    compare_on_gpt(best_arms(known_runs()))
    print(f"all runs have finished; their sweeps and the GPT's losses are in {RUNS / 'equal_traffic'}")


if __name__ == "__main__":
    try:
        main(*sys.argv[1:2])
    except (UserError, Stopped) as e:
        sys.exit(str(e))
