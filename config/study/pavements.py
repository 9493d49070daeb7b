"""Convert Deep Pavements to small JPEGs, and split it so that related patches stay on one side.

    python config/study/pavements.py DEEP_PAVEMENTS/dataset

Most images are screenshots of parts of a photograph, and nothing names the photograph. Within each class, screenshots
taken in quick succession form a burst, and bursts are clustered by appearance. Validation gets whole clusters."""

import re
import sys
import tempfile
from itertools import pairwise
from pathlib import Path

import numpy as np
from PIL import Image
from scipy.cluster.hierarchy import fcluster, ward
from scipy.spatial.distance import cdist
from tqdm import tqdm

OUT = Path("data/pavements_grouped")
SIDE, QUALITY = 96, 92  # pixels of the shorter side, at most; of the JPEGs
PAUSE = 10  # seconds between screenshots, above which a new burst begins
GROUPS, VALIDATION = 25, 0.2  # clusters of a class; fraction of its images


def read(path: Path) -> Image.Image:
    with Image.open(path) as file:
        image = file.convert("RGB")
    scale = min(1, SIDE / min(image.size))
    return image.resize((round(scale * image.width), round(scale * image.height)), Image.Resampling.LANCZOS)


def bursts(times: list[str]) -> np.ndarray:
    """A number for each image's burst. A time is a day in any language and HH:MM:SS, or empty."""
    found = (re.fullmatch(r"(.*) (\d+):(\d+):(\d+)", time) for time in times)
    shots = sorted((m[1], 3600 * int(m[2]) + 60 * int(m[3]) + int(m[4]), k) for k, m in enumerate(found) if m)
    burst = np.arange(len(times))
    for (day, second, k), (next_day, next_second, following) in pairwise(shots):
        if day == next_day and next_second - second <= PAUSE:
            burst[following] = burst[k]
    return burst


def appearance(image: Image.Image) -> np.ndarray:
    """Mean and logarithmic contrast of luma and chroma, which patches of one photograph share."""
    pixels = np.asarray(image.convert("YCbCr"), dtype=float)
    return np.concatenate([pixels.mean((0, 1)), np.log1p(pixels.std((0, 1)))])


def standardized(features: np.ndarray) -> np.ndarray:
    return (features - features.mean(0)) / (features.std(0) + 1e-9)


def held_out(features: np.ndarray, burst: np.ndarray) -> np.ndarray:
    """Which images of a class are for validation: clusters in random order, each taken if it still fits."""
    features = standardized(features)
    groups = fcluster(ward([features[burst == own].mean(0) for own in burst]), GROUPS, "maxclust")
    is_held = np.zeros(len(groups), dtype=bool)
    for group in np.random.RandomState(0).permutation([*dict.fromkeys(groups)]):
        if (more := is_held | (groups == group)).mean() <= VALIDATION:
            is_held = more
    return is_held


def neighbor_accuracy(features: np.ndarray, labels: np.ndarray, is_held: np.ndarray) -> float:
    """Top-1 accuracy in percent of the nearest training image, which a leak inflates."""
    features = standardized(features)
    nearest = cdist(features[is_held], features[~is_held]).argmin(1)
    return 100 * np.mean(labels[~is_held][nearest] == labels[is_held])


def write_class(folder: Path, out: Path) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Write both splits of a class. Returns the arguments of `neighbor_accuracy`."""
    paths = sorted(path for path in folder.iterdir() if path.suffix.lower() in (".png", ".jpg", ".jpeg"))
    images = [read(path) for path in paths]
    features = np.stack([appearance(image) for image in images])
    is_held = held_out(features, bursts([image.info.get("Creation Time", "") for image in images]))
    for path, image, split in zip(paths, images, np.where(is_held, "val", "train")):
        (out / split / folder.name).mkdir(parents=True, exist_ok=True)
        image.save(out / split / folder.name / f"{path.stem}.jpg", quality=QUALITY)
    return features, np.full(len(paths), folder.name), is_held


def main(source: Path) -> None:
    if not (classes := sorted({path.parent for path in source.glob("*/*.png")})):
        sys.exit(f"{source} has no class folders of PNG files; name the folder `dataset` of Deep Pavements.")
    if OUT.exists():
        sys.exit(f"{OUT} exists already; delete it to write it again.")
    OUT.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=OUT.parent) as tmp:
        try:
            written = [write_class(folder, Path(tmp, OUT.name)) for folder in tqdm(classes, unit="class")]
        except OSError as error:
            sys.exit(f"{source} cannot be converted ({error}); check the download and the free disk space.")
        Path(tmp, OUT.name).rename(OUT)
    features, labels, is_held = map(np.concatenate, zip(*written))
    grouped = neighbor_accuracy(features, labels, is_held)
    random = neighbor_accuracy(features, labels, np.random.RandomState(0).permutation(is_held))
    print(f"top-1 of the nearest neighbor by color: {grouped:.1f} %, against {random:.1f} % with a random split")
    print(f"{(~is_held).sum()} training and {is_held.sum()} validation images are in {OUT}")


if __name__ == "__main__":
    main(Path(sys.argv[1])) if len(sys.argv) == 2 else sys.exit(__doc__)
