"""Packaging: every field comes from settings.ini, nbdev's one source of metadata."""

import shutil
from configparser import ConfigParser
from pathlib import Path

from setuptools import find_packages, setup
from setuptools.command.build_py import build_py

HERE = Path(__file__).resolve().parent
SHIPPED = (  # found by rscd_nb.base.files in the package's folder _project, where there is no checkout
    "config",
    "docs",
    "slurm",
    "nbs/analysis/appendix.ipynb",
    "nbs/analysis/method.ipynb",
    "nbs/analysis/results.ipynb",
    "nbs/analysis/runs_method.ipynb",
    "nbs/analysis/runs_results.ipynb",
    "nbs/experiments/clock_check.ipynb",
    "nbs/experiments/equal_traffic.ipynb",
    "nbs/experiments/machines_worth.ipynb",
    "nbs/experiments/pavements.ipynb",
    "nbs/experiments/stream_optimizers.ipynb",
    "nbs/experiments/sync_bn_steps.ipynb",
    "nbs/experiments/train.ipynb",
    "nbs/explore",
    "nbs/index.ipynb",
    "nbs/start.ipynb",
    "nbs/tutorials",
    "reports/appendix.md",
    "reports/figures",
    "reports/method.md",
    "reports/records",
    "reports/results.md",
    "web",
)

ini = ConfigParser(delimiters=["="])
ini.read(HERE / "settings.ini", encoding="utf-8")
cfg = ini["DEFAULT"]


def requirements(key: str) -> list[str]:
    """The requirements under a key, separated by white space; environment markers are written without spaces."""
    return cfg[key].split()


class BuildWithFiles(build_py):
    """The package, and with it the project's files that its commands need."""

    def run(self) -> None:
        super().run()
        if self.editable_mode:  # the checkout has them
            return
        for name in SHIPPED:
            source, copy = HERE / name, Path(self.build_lib) / cfg["lib_path"] / "_project" / name
            copy.parent.mkdir(parents=True, exist_ok=True)
            if source.is_dir():
                shutil.copytree(source, copy, ignore=shutil.ignore_patterns(".*", "__pycache__"), dirs_exist_ok=True)
            else:
                shutil.copy(source, copy)


setup(
    name=cfg["lib_name"],
    version=cfg["version"],
    description=cfg["description"],
    long_description=(HERE / "README.md").read_text(encoding="utf-8"),
    long_description_content_type="text/markdown",
    author=cfg["author"],
    url=cfg["git_url"] or None,
    license="Apache-2.0",
    python_requires=f">={cfg['min_python']}",
    packages=find_packages(include=[f"{cfg['lib_path']}*"]),
    package_data={cfg["lib_path"]: ["py.typed"]},
    cmdclass={"build_py": BuildWithFiles},
    install_requires=requirements("requirements"),
    extras_require={name: requirements(f"{name}_requirements") for name in ("export", "heic")}
    | {"dev": [one for name in ("dev", "export", "heic") for one in requirements(f"{name}_requirements")]}
    | {f"dali-cuda{v}": requirements(f"dali_cuda{v}_requirements") for v in (120, 130)},
    # The second is how nbdev finds the index of names that it links from prose.
    entry_points={"console_scripts": [cfg["console_scripts"]], "nbdev": [f"{cfg['lib_path']}={cfg['lib_path']}._modidx:d"]},
)
