"""A name that begins with an underscore is used in its own module alone."""

import ast
import unittest
from collections.abc import Iterator
from importlib.util import resolve_name
from pathlib import Path

PACKAGE = Path(__file__).resolve().parent.parent / "rscd_nb"


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__")


def module_name(path: Path) -> str:
    """Such as rscd_nb.jobs.launch."""
    return ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__")


MODULES = {
    module_name(path): path
    for path in PACKAGE.rglob("*.py")
    if not is_private(path.relative_to(PACKAGE).with_suffix("").parts[0])
}


def imported(tree: ast.AST, package: str) -> Iterator[tuple[str, str, str]]:
    """What is imported of this package: the name that it gets, the module, and the name there or nothing."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom):
            module = resolve_name("." * node.level + (node.module or ""), package)
            for alias in node.names:
                inner = f"{module}.{alias.name}" in MODULES
                found = (f"{module}.{alias.name}", "") if inner else (module, alias.name)
                yield alias.asname or alias.name, *found
        elif isinstance(node, ast.Import):
            for alias in node.names:
                yield alias.asname or alias.name, alias.name, ""


def borrowed(source: str, name: str) -> Iterator[str]:
    """Private names of other modules that a module uses."""
    tree, package = ast.parse(source), name if MODULES[name].stem == "__init__" else name.rpartition(".")[0]
    modules = {}
    for here, module, there in imported(tree, package):
        if not there:
            modules[here] = module
        elif is_private(there) and module.startswith("rscd_nb"):
            yield f"{module}.{there}"
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and is_private(node.attr):
            owner = ast.unparse(node.value)
            module = modules.get(owner) or owner.removeprefix("import_module('").removesuffix("')")
            if module in MODULES and module != name:
                yield f"{module}.{node.attr}"


class Private(unittest.TestCase):
    """No module uses another's private names."""

    def test_modules(self):
        self.assertGreater(len(MODULES), 80)
        for name, path in MODULES.items():
            with self.subTest(name):
                self.assertEqual(list(borrowed(path.read_text(), name)), [])

    def test_finds_them(self):
        for line in (
            "from .launch import _worker",
            "from rscd_nb.jobs.launch import _worker as work",
            "from . import launch; launch._worker()",
            "import rscd_nb.jobs.launch; rscd_nb.jobs.launch._worker()",
            'import_module("rscd_nb.jobs.launch")._worker()',
        ):
            self.assertEqual(list(borrowed(line, "rscd_nb.jobs.sweep")), ["rscd_nb.jobs.launch._worker"], line)
        for line in ("import os; os._exit(0)", "from torch import _C", 'import_module("rscd_nb.jobs.sweep")._start'):
            self.assertEqual(list(borrowed(line, "rscd_nb.jobs.sweep")), [], line)
