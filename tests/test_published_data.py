"""Data sets as people publish them are read rightly, if need be after the command that the refusal names."""

import io
import shlex
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image, ImageDraw

from rscd_nb.cli import app
from rscd_nb.core import UserError
from rscd_nb.data.check import check_dataset
from rscd_nb.data.image_formats import open_picture
from rscd_nb.data.pipeline import read_dataset
from rscd_nb.data.prepare.split import split_photographs
from rscd_nb.data.rscd import CLASSES

rng = np.random.default_rng(0)


def noise() -> Image.Image:
    return Image.fromarray(rng.integers(0, 256, (32, 32, 3), np.uint8))


def save(image: Image.Image, path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    image.save(path)


def follow_advice(root: Path) -> None:
    with pytest.raises(UserError) as refusal:
        read_dataset(root)
    app(shlex.split(str(refusal.value).rpartition(": rscd ")[2]), standalone_mode=False)


def test_one_hot_table_in_each_split(tmp_path):
    for split, labels in {"train": [0, 0, 1, 1, 1], "valid": [0, 1], "test": [1]}.items():
        for k in range(len(labels)):
            save(noise(), tmp_path / "pets" / split / f"{k}.jpg")
        rows = "".join(f"{k}.jpg, {1 - label}, {label}\n" for k, label in enumerate(labels))
        (tmp_path / "pets" / split / "_classes.csv").write_text(f"filename, cat, dog\n{rows}")
    follow_advice(tmp_path / "pets")
    data = read_dataset(tmp_path / "pets-sorted")
    assert (data.classes, data.counts()) == (("cat", "dog"), {"train": [2, 3], "val": [1, 1], "test": [0, 1]})


def test_list_for_each_split(tmp_path):
    for split, numbers in {"train": range(6), "test": range(6, 8), "val": range(8, 10)}.items():
        for k in numbers:
            save(noise(), tmp_path / f"pets/images/pet{k}.jpg")
        (tmp_path / f"pets/{split}.txt").write_text("".join(f"pet{k}.jpg {k % 2}\n" for k in numbers))
    follow_advice(tmp_path / "pets")
    assert [Path(path).stem for path in read_dataset(tmp_path / "pets-sorted").val.paths] == ["pet8", "pet9"]


def test_parquet_export_of_the_hub(tmp_path):
    for split in ("train", "validation"):
        files = [io.BytesIO(), io.BytesIO()]
        for file in files:
            noise().save(file, "PNG")
        (folder := tmp_path / "hub/default" / split).mkdir(parents=True)
        table = pa.table({"image": [file.getvalue() for file in files], "label": ["cat", "dog"]})
        pq.write_table(table, folder / "0000.parquet")
    follow_advice(tmp_path / "hub")
    assert read_dataset(tmp_path / "hub-sorted").counts() == {"train": [1, 1], "val": [1, 1]}


@pytest.mark.parametrize("shade", [0, 255])
def test_drawings_get_a_background(tmp_path, shade):
    for k in range(8):
        drawing = Image.new("RGBA", (32, 32), (shade, shade, shade, 0))
        ImageDraw.Draw(drawing).line((4 * k, 0, 31, 4 * k), (shade, shade, shade, 255), 3)
        save(drawing, tmp_path / ("train", "val")[k // 4] / "ab"[k % 2] / f"{k}.png")
    assert not check_dataset(tmp_path).clean
    follow_advice(tmp_path)
    data = read_dataset(tmp_path)
    assert data.counts() == {"train": [2, 2], "val": [2, 2]} and check_dataset(tmp_path).clean
    for path in data.train.paths:
        trained, classified = np.asarray(Image.open(path), float), np.asarray(open_picture(path.removesuffix(".jpg")))
        assert trained.std() > 40 and np.abs(trained - classified).mean() < 2


def test_cut_out_photographs_are_read_as_they_are(tmp_path):
    for name in ("train/a", "train/b", "val/a"):
        (canvas := Image.new("RGBA", (64, 64))).paste(noise(), (16, 16))
        save(canvas, tmp_path / name / "1.png")
    assert len(read_dataset(tmp_path).train) == 2


def test_masks_in_a_given_split_are_refused(tmp_path):
    for name in ("train/a/images", "train/a/masks", "train/b", "val/a"):
        save(noise(), tmp_path / name / "1.png")
    with pytest.raises(UserError, match="masks .1, such as 'train/a/masks/1.png'"):
        read_dataset(tmp_path)
    assert "masks" in check_dataset(tmp_path).refusal


def test_labeled_images_in_a_folder_of_test_images_are_refused(tmp_path):
    names = [f"{folder}/{folder[1]}{k}.png" for folder in ("train_images", "test_images") for k in range(4)]
    for name in names:
        save(noise(), tmp_path / name)
    (tmp_path / "labels.csv").write_text("".join(f"{name},{k % 2}\n" for k, name in enumerate(names)))
    with pytest.raises(UserError, match="test_images is named like a folder of held-out images"):
        split_photographs(tmp_path, tables=[tmp_path / "labels.csv"])


def test_rscd_without_unevenness(tmp_path):
    for name in {"_".join(name.split("_")[:2]) for name in CLASSES}:
        for split in ("train", "val"):
            save(noise(), tmp_path / split / name / "1.jpg")
    assert len(read_dataset(tmp_path).classes) == 15
