"""After labels are corrected, training uses the new ones or refuses."""

import shlex
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from rscd_nb.cli import app
from rscd_nb.config import Config, DataConfig, TrainConfig
from rscd_nb.core import UserError
from rscd_nb.data.check import check_dataset
from rscd_nb.data.prepare.split import split_photographs
from rscd_nb.data.prepare.stale_splits import check_labels
from rscd_nb.training.train import train

SMALL = dict(model="narrow_resnet", width=8, crop=16, val_crop=16, val_resize=16, batch_size=2, max_steps=1)
SMALL |= dict(wandb=False, device="cpu", bn_images=0)
CORRECTIONS = {  # moves, and the images of each class after them
    "other class": ({"dry/a.png": "wet/a.png"}, {"dry": 5, "wet": 7}),
    "new class": ({"dry/a.png": "ice/a.png"}, {"dry": 5, "ice": 1, "wet": 6}),
    "renamed classes": ({"dry": "good", "wet": "bad"}, {"bad": 6, "good": 6}),
}


@pytest.fixture
def photos(tmp_path: Path) -> Path:
    rng = np.random.default_rng(0)
    for k, name in enumerate("abcdefghijkl"):
        (folder := tmp_path / "photos" / ("dry", "wet")[k % 2]).mkdir(parents=True, exist_ok=True)
        Image.fromarray(rng.integers(0, 256, (20, 20, 3), np.uint8)).save(folder / f"{name}.png")
    return tmp_path / "photos"


def trained_classes(root: Path) -> dict[str, int]:
    cfg = Config(data=DataConfig(root=root, loader="torchvision"), train=TrainConfig(**SMALL))
    data = train(cfg, root.parent / "runs" / root.name)["data"]
    return dict(zip(data["classes"], np.sum([*data["counts"].values()], axis=0).tolist()))


def move(folder: Path, moves: dict[str, str]) -> None:
    for old, new in moves.items():
        (folder / new).parent.mkdir(exist_ok=True)
        (folder / old).rename(folder / new)


@pytest.mark.slow
@pytest.mark.parametrize("out", ["photos", "dataset"])
@pytest.mark.parametrize("correction", CORRECTIONS)
def test_old_split_is_refused_and_the_remedy_works(photos, out, correction):
    split_photographs(photos, out=(root := photos.with_name(out)))
    assert trained_classes(root) == {"dry": 6, "wet": 6}
    moves, expected = CORRECTIONS[correction]
    move(photos, moves)
    with pytest.raises(UserError, match="with another class in the split") as refusal:
        trained_classes(root)
    assert check_dataset(root).changes.is_stale
    app(shlex.split(str(refusal.value).partition("with: rscd ")[2]), standalone_mode=False)
    assert trained_classes(root.with_name(f"{out}-new")) == expected


def follow_remedy(root: Path, why: str) -> dict[str, int]:
    with pytest.raises(UserError, match=why) as refusal:
        trained_classes(root)
    assert not check_dataset(root).clean
    app(shlex.split(str(refusal.value).partition("with: rscd ")[2]), standalone_mode=False)
    return trained_classes(root.with_name(f"{root.name}-new"))


@pytest.mark.slow
@pytest.mark.parametrize("out", ["photos", "dataset"])
@pytest.mark.parametrize("deleted", ["a", "abcdefgh"])
def test_deleted_images_are_not_trained_on(photos, out, deleted):
    split_photographs(photos, out=(root := photos.with_name(out)))
    for path in list(photos.glob(f"[dw]*/[{deleted}].png")):
        path.unlink()
    assert sum(follow_remedy(root, "no longer in the class folders").values()) == 12 - len(deleted)


@pytest.mark.slow
def test_run_that_has_begun_may_finish(photos):
    split_photographs(photos)
    before = trained_classes(photos)
    (photos / "dry/a.png").unlink()
    assert trained_classes(photos) == before


def test_class_folders_may_be_deleted_altogether(photos):
    split_photographs(photos)
    for name in ("dry", "wet"):
        shutil.rmtree(photos / name)
    assert check_labels(photos) == ""


@pytest.mark.slow
@pytest.mark.parametrize("move", [False, True])
@pytest.mark.parametrize("out", ["photos", "dataset"])
def test_corrected_labels_file(photos, out, move):
    table = photos.with_name("classes.csv")
    table.write_text(
        "file,old,new\n" + "".join(f"{name}.png,x,{'pq'[k % 2]}\n" for k, name in enumerate("abcdefghijkl"))
    )
    split_photographs(photos, out=(root := photos.with_name(out)), move=move, tables=[table], columns=["file", "new"])
    assert trained_classes(root) == {"p": 6, "q": 6}
    table.write_text(table.read_text().replace("a.png,x,p", "a.png,x,q"))
    assert follow_remedy(root, "classes.csv has changed") == {"p": 5, "q": 7}


@pytest.mark.parametrize("out", ["photos", "dataset"])
def test_correction_in_the_split_is_used(photos, out):
    split_photographs(photos, out=(root := photos.with_name(out)))
    name = min((root / "train/dry").iterdir()).name
    move(root / "train", {f"dry/{name}": f"wet/{name}"})
    assert check_dataset(root).clean
    assert trained_classes(root) == {"dry": 5, "wet": 7}


def test_split_without_a_note_of_its_source_is_refused(photos):
    split_photographs(photos)
    (photos / ".rscd-source.json").unlink()
    move(photos, {"dry/a.png": "wet/a.png"})
    with pytest.raises(UserError, match="such as 'wet/a.png'; move the class folders out of"):
        check_labels(photos)


def test_copies_and_stored_originals_are_no_corrections(photos):
    split_photographs(photos)
    shutil.copytree(photos / "dry", photos / "favorites")
    (photos / "wet/notes.txt").write_text("checked")
    assert check_labels(photos) == ""
    move(photos, {"dry": "originals/dry", "wet": "originals/wet"})
    assert check_labels(photos) == ""
