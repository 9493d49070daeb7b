"""Each target of the Makefile installs what it runs. Other tests cannot tell, because their environment has it all."""

import ast
import json
import re
import subprocess
import sys
import unittest
from collections.abc import Iterable
from configparser import ConfigParser
from functools import cache
from importlib.metadata import entry_points, packages_distributions
from pathlib import Path

from test_light import named, with_requirements

from rscd_nb.base.workspace import WORKING
from rscd_nb.custom.exports import is_added

ROOT = Path(__file__).resolve().parent.parent
NOTEBOOKS = [path for path in (ROOT / "nbs").rglob("*.ipynb") if not is_added(path, ROOT)]
INTEGRATIONS = ("lightning", "pytorch_lightning", "transformers")  # imported by those who have these packages
MODULES = [
    path for path in (ROOT / "rscd_nb").rglob("*.py") if path.stem not in INTEGRATIONS and not is_added(path, ROOT)
]
EXECUTED = [ROOT / name for name in re.findall(r"nbs/[\w/]+\.ipynb", (ROOT / "setup.py").read_text())]  # by rscd
PROVIDERS = packages_distributions()


@cache
def commands(target: str) -> str:
    """What make would run in a fresh clone."""
    return subprocess.check_output(["make", "--dry-run", "--always-make", target], cwd=ROOT, text=True)


def declared(*extras: str) -> set[str]:
    """The distributions that settings.ini lists for the package and these extras."""
    settings = ConfigParser(interpolation=None)
    settings.read(ROOT / "settings.ini")
    extras += ("export", "heic") * ("dev" in extras)
    keys = ["requirements", *(f"{extra.replace('-', '_')}_requirements" for extra in extras)]
    words = [word for key in keys for word in settings["DEFAULT"][key].split()]
    return {named(re.split(r"[^\w.-]", word)[0]) for word in words}


@cache
def packages(*extras: str) -> set[str]:
    """The distributions that come with the package and these extras."""
    return with_requirements(declared(*extras)) | {"rscd-nb"}


def installed(target: str) -> set[str]:
    """The distributions that a target installs."""
    extras = re.findall(r"install\.py '?([\w,-]*\w)", commands(target))[-1].split(",")
    return packages(*("dali-cuda130" if extra == "dali" else extra for extra in extras)) | {"decent-dp"}


@cache
def imports(path: Path) -> set[str]:
    """What a module or a notebook imports outside of functions."""
    code = path.read_text()
    if path.suffix == ".ipynb":
        code = "\n".join("".join(cell["source"]) for cell in json.loads(code)["cells"] if cell["cell_type"] == "code")
    return set(re.findall(r"^(?:from|import) (\w+)", code, re.M)) & PROVIDERS.keys()


def missing(target: str, files: Iterable[Path]) -> set[tuple[str, str]]:
    """Files with the modules that they would not find after a target."""
    there = installed(target)
    return {(p.name, name) for p in files for name in imports(p) if there.isdisjoint(map(named, PROVIDERS[name]))}


def third_party_imports(path: Path) -> set[str]:
    """The other projects' packages that a module imports, also inside functions."""
    nodes = list(ast.walk(ast.parse(path.read_text())))
    names = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    names += [node.module for node in nodes if isinstance(node, ast.ImportFrom) and node.module and not node.level]
    return {name.partition(".")[0] for name in names} - sys.stdlib_module_names - {"rscd_nb"}


def test_every_import_is_declared():
    """A package that comes only as another one's dependency can disappear with that one's next release."""
    required = declared("export", "heic")
    undeclared = {
        name
        for path in MODULES
        for name in third_party_imports(path)
        if required.isdisjoint(map(named, PROVIDERS.get(name, [name])))
    }
    # DALI has extras of its own, pip refuses decent-dp on this Python, nbdev builds the site, and transformers is
    # patched only where a script uses it.
    assert undeclared <= {"nvidia", "decent_dp", "nbdev", *INTEGRATIONS}


class Targets(unittest.TestCase):
    """Imports and programs, against the requirements in settings.ini."""

    def test_every_target_has_its_programs_and_modules(self):
        programs = {point.name: named(point.dist.name) for point in entry_points(group="console_scripts")}
        targets = set(re.findall(r"^([a-z-]+):.*## ", (ROOT / "Makefile").read_text(), re.M)) - {"help", "clean"}
        self.assertIn("lab", targets)
        for target in targets:
            scripts = [ROOT / name for name in re.findall(r"\.ci/\w+\.py", commands(target))]
            called = set(re.findall(r"\.venv/bin/(\w+)", commands(target))) - {"python"}
            with self.subTest(target):
                self.assertEqual(missing(target, MODULES + EXECUTED + scripts), set())
                self.assertLessEqual({programs[name] for name in called}, installed(target))

    def test_lab_runs_and_exports_every_notebook(self):
        self.assertEqual(missing("lab", NOTEBOOKS), set())
        self.assertLessEqual({"nbdev", "jupytext", "ruff"}, installed("lab"))

    def test_notebooks_of_rscd_init_need_only_the_package(self):
        copied = [path for path in NOTEBOOKS if str(path.relative_to(ROOT)).startswith(WORKING)]
        self.assertEqual(missing(".venv/installed", copied), {("fine_tune_gpt2.ipynb", "transformers")})  # it says so
