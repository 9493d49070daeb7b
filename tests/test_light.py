"""Whoever has torch needs few packages more for `GossipDataParallel`: those that docs/install.md names."""

import re
import subprocess
import sys
import tempfile
import unittest
from importlib.metadata import PackageNotFoundError, packages_distributions, requires
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

PAGE = Path(__file__).resolve().parent.parent / "docs" / "install.md"

SCRIPT = """
import sys
from importlib.machinery import PathFinder


class Present(PathFinder):  # some packages are as if they were not installed
    @classmethod
    def find_spec(cls, name, path=None, target=None):
        return None if name.partition(".")[0] in ABSENT else PathFinder.find_spec(name, path, target)

    @staticmethod
    def find_distributions(*args, **kwargs):  # torch imports optree if it finds its metadata
        return (found for found in PathFinder.find_distributions(*args, **kwargs) if found.name not in ABSENT)


sys.meta_path[sys.meta_path.index(PathFinder)] = Present

import torch
import torch.distributed as dist

from rscd_nb import GossipDataParallel


def train(rank, meet):
    dist.init_process_group("gloo", f"file://{meet}", rank=rank, world_size=2)
    model = GossipDataParallel(torch.nn.Linear(1000, 8))
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.randn(4, 1000)).square().mean().backward()
        optimizer.step()
    with model.averaged():
        assert model.bytes_sent < 3 * 8000 / 2  # two bits a weight


if __name__ == "__main__":
    torch.optim.AdamW([torch.zeros(1)])  # imports for seconds: once, and not in each worker
    torch.multiprocessing.start_processes(train, args=(sys.argv[1],), nprocs=2, start_method="fork")
    print("trained")
"""


def named(package: str) -> str:
    """A distribution's name as all write it."""
    return re.sub(r"[-_.]+", "-", package).lower()


def with_requirements(packages: set[str]) -> set[str]:
    """Packages and all that pip installs with them."""
    found, new = set(), packages
    while new:
        found |= new
        needed = set()
        for package in new:
            try:
                lines = requires(package) or []
            except PackageNotFoundError:  # for another platform
                continue
            needed |= {named(re.split(r"[^\w.-]", line)[0]) for line in lines if "extra ==" not in line}
        new = needed - found
    return found


def absent_modules(commands: str) -> set[str]:
    """Modules of packages that neither torch nor these commands install."""
    asked = {named(word) for line in re.findall(r"pip install ([^-].*)", commands) for word in line.split()}
    assert asked, "the page has no command that installs packages"
    there = with_requirements({"torch", "setuptools", *asked})
    return {module for module, packages in packages_distributions().items() if there.isdisjoint(map(named, packages))}


class Light(unittest.TestCase):
    """The page's commands are enough."""

    def test_trains_with_the_packages_of_the_page(self):
        commands = re.search(r"```sh\n(pip install --no-deps .*?)```", PAGE.read_text(), re.S)
        absent = absent_modules(commands[1]) - {"rscd_nb"}
        self.assertLessEqual({"pandas", "matplotlib", "papermill", "torchvision"}, absent)
        with tempfile.TemporaryDirectory() as folder:
            script = Path(folder, "script.py")
            script.write_text(f"ABSENT = {sorted(absent)}\n{SCRIPT}")
            done = subprocess.run(
                [sys.executable, script, f"{folder}/meet"], capture_output=True, text=True, timeout=600
            )
        self.assertEqual(done.stdout, "trained\n", done.stderr[-3000:])
