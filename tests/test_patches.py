"""Only `torch_patches` replaces functions of other packages, or reaches into the interpreter and torch's engine."""

import ast
import re
import unittest
from collections.abc import Iterator
from pathlib import Path

import pytest

from rscd_nb.custom.exports import is_added

pytestmark = pytest.mark.slow

PACKAGE = Path(__file__).resolve().parent.parent / "rscd_nb"
# Their packages mean these to be set.
SETTINGS = re.compile(
    r"sys\.(argv|last_value|path|stdout|stderr)|tempfile\.tempdir|Image\.MAX_IMAGE_PIXELS"
    r"|os\.environ|torch\.backends\.|\w+\.rcParams"
)
INSIDE = re.compile(r"\.(__code__|__globals__|_getframe|f_locals|_execution_engine|_C|distributed_c10d\._\w+)$")


def foreign_names(tree: ast.AST) -> set[str]:
    """Names for what is imported of other packages, also those of a loop over such."""
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names |= {a.asname or a.name.partition(".")[0] for a in node.names if not a.name.startswith("rscd_nb")}
        elif isinstance(node, ast.ImportFrom) and not node.level and not node.module.startswith("rscd_nb"):
            names |= {a.asname or a.name for a in node.names}
    for node in ast.walk(tree):
        if isinstance(node, ast.For) and any(root(item) in names for item in getattr(node.iter, "elts", ())):
            names.add(ast.unparse(node.target))
    return names


def root(node: ast.AST) -> str:
    """The name that an expression such as `a.b[c].d` or `vars(a)` begins with."""
    if isinstance(node, (ast.Attribute, ast.Subscript)):
        return root(node.value)
    if isinstance(node, ast.Call) and ast.unparse(node.func) == "vars":
        return root(node.args[0]) if node.args else ""
    return node.id if isinstance(node, ast.Name) else ""


def patches(source: str) -> Iterator[str]:
    """The lines of a module that belong in `torch_patches`."""
    tree = ast.parse(source)
    foreign = foreign_names(tree)
    for node in ast.walk(tree):
        changed = None
        if isinstance(node, (ast.Attribute, ast.Subscript)) and not isinstance(node.ctx, ast.Load):
            changed = node
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in ("setattr", "delattr"):
            changed = node.args[0]
        is_patch = changed and root(changed) in foreign and not SETTINGS.match(ast.unparse(changed))
        if is_patch or (isinstance(node, ast.Attribute) and INSIDE.search(ast.unparse(node))):
            yield f"line {node.lineno}: {ast.unparse(node)}"


class Patches(unittest.TestCase):
    """They are in one place."""

    def test_modules(self):
        for path in (path for path in PACKAGE.rglob("*.py") if not is_added(path, PACKAGE.parent)):
            with self.subTest(str(path.relative_to(PACKAGE))):
                found = list(patches(path.read_text()))
                self.assertEqual(bool(found), path.stem == "torch_patches", found)

    def test_finds_them(self):
        for line in (
            "import torch; torch.amp.GradScaler.step = step",
            "from torch import Tensor; setattr(Tensor, 'backward', backward)",
            "from multiprocessing import util; real, util.spawnv_passfds = util.spawnv_passfds, fork",
            "import sys; sys.modules['torch'].save = save",
            "import torch; vars(torch)['save'] = save",
            "from others import A, B\nfor kind in (A, B): kind.step = step",
            "function.__code__ = other",
            "torch._C._current_graph_task_id()",
            "dist.distributed_c10d._get_default_store()",
        ):
            self.assertTrue(list(patches(line)), line)
        for line in ("import sys; sys.argv = []", "from .workers import Workers; Workers.count = 0", "p.grad = None"):
            self.assertEqual(list(patches(line)), [], line)
