"""The package keeps the import-linter contracts in pyproject.toml, and no module imports itself through others."""

import re
import subprocess
import sys
import tomllib
from collections import Counter
from graphlib import TopologicalSorter
from pathlib import Path
from unittest.mock import patch

import grimp
import pytest

from rscd_nb.custom.exports import is_added

ROOT = Path(__file__).resolve().parent.parent
FILES = [path for path in ROOT.glob("rscd_nb/**/[!.]*.*") if not {"__pycache__", "_project"} & set(path.parts)]
MODULES = [path for path in FILES if path.suffix == ".py" and path.stem != "_modidx" and not is_added(path, ROOT)]
CONTRACTS = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
INTERFACES, *PACKAGES = CONTRACTS[0]["layers"]
LAYERED = {*INTERFACES.split(" : "), *PACKAGES}  # the rest is the lowest layer: core, config, base and custom
LIBRARY = {"distributed", "launcher", "scripts"}
# What the library may import of the lowest layer:
BASE = {"core", "base.storage", "base.locks", "base.randomness", "base.signals", "base.torch_patches"}
BASE |= {"base.methods", "base.method_types"}
BASE |= {"base.migrations"}
MAX_MODULES = 40  # of a folder


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy without a user's modules, in which imports by name are statements, so that import-linter sees them."""
    folder = tmp_path_factory.mktemp("project")
    for path in MODULES:
        source = re.sub(r"(?m)^import rscd_nb$", "", path.read_text())  # which loads none of its modules
        named = re.findall(r'import_module\(\s*"(rscd_nb\.[\w.]+)"', source)
        (copy := folder / path.relative_to(ROOT)).parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(source + "".join(f"\nimport {name}" for name in named))
    return folder


@pytest.fixture(scope="module")
def imports(project: Path) -> dict[str, set[str]]:
    """What each module imports directly."""
    with patch.dict(sys.modules), patch("sys.path", [str(project), *sys.path]):
        del sys.modules["rscd_nb"]
        graph = grimp.build_graph("rscd_nb", cache_dir=None)
    return {name: graph.find_modules_directly_imported_by(name) - {name} for name in graph.modules}


def top(name: str) -> str:
    return name.removeprefix("rscd_nb.").partition(".")[0]


def test_imports_go_down(project):
    command = [Path(sys.executable).with_name("lint-imports"), "--no-cache", "--config", ROOT / "pyproject.toml"]
    subprocess.run(command, cwd=project, check=True)


def test_lowest_layer_imports_no_other(imports):
    lowest = [name for name in imports if top(name) not in {*LAYERED, "rscd_nb"}]
    up = [(name, target) for name in lowest for target in imports[name] if top(target) in LAYERED]
    assert not up, f"move the code, or give a new package a layer in pyproject.toml: {up}"


def test_library_does_not_import_the_study(imports):
    library = {name for name in imports if top(name) in LIBRARY or name.removeprefix("rscd_nb.") in BASE}
    outside = {(name, target) for name in library for target in imports[name] - library}
    assert not outside, outside


def test_no_import_cycles(imports):
    TopologicalSorter(imports).prepare()  # raises CycleError


def test_folders_are_small():
    folder, size = Counter(path.parent for path in MODULES).most_common()[0]
    assert size <= MAX_MODULES, f"split {folder} by subject"


def test_package_holds_only_source():
    assert [path.name for path in FILES if path.suffix != ".py"] == ["py.typed"]
