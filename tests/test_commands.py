"""Every command that a message proposes runs as printed: it parses, also where a path in it has blanks."""

import ast
import re
import shlex
import sys
import unittest
from collections.abc import Iterator
from pathlib import Path

import pytest

import rscd_nb

pytestmark = pytest.mark.slow

PACKAGE = Path(rscd_nb.__file__).parent
sys.path.append(str(PACKAGE.parent / ".ci"))

from manual import UsageError, UserError, parse_rscd  # noqa: E402

PROPOSED = re.compile(r": (rscd (?:(?!, (?:and|or) )[^;)']|'[^']*')+)")  # ends a sentence, or a part of one
SETTING = re.compile(r"(--set [a-z]+\.\w+=(?:[^\s;,)']|'[^']*')*)")
BARE = "<path>"  # in place of a path without quotes


def filled(node: ast.AST) -> str:
    """A text of the program's with a path of two words in each place where it is put in quotes."""
    if isinstance(node, ast.Constant):
        return str(node.value)
    if not isinstance(node, ast.JoinedStr):
        return ""
    places = (part.value if isinstance(part, ast.FormattedValue) else part for part in node.values)
    return "".join(filled(place) or ("'Meine Fotos'" if is_quoted(place) else BARE) for place in places)


def is_quoted(value: ast.AST) -> bool:
    """Whether a value is shlex.quote(...) or quote(...)."""
    called = value.func if isinstance(value, ast.Call) else None
    return getattr(called, "attr", getattr(called, "id", "")) == "quote"


def proposed(source: str) -> Iterator[str]:
    """The commands that the messages of a program propose."""
    tree = ast.parse(source)
    parts = {id(part) for node in ast.walk(tree) if isinstance(node, ast.JoinedStr) for part in node.values}
    helps = {id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Expr)}  # help pages have examples
    helps |= {id(node.value) for node in ast.walk(tree) if isinstance(node, ast.keyword) and node.arg == "help"}
    for node in ast.walk(tree):
        if id(node) not in parts | helps:
            text = filled(node)
            yield from PROPOSED.findall(text)
            yield from (f"rscd train {setting}" for setting in SETTING.findall(text))


def fault(command: str) -> str:
    """Why a command does not run as printed; empty if it does."""
    if BARE in command:
        return "a path with a blank in it needs quotes"
    if command.endswith("."):
        return "whoever copies it takes the period for a part of it"
    try:
        parse_rscd(shlex.split(command)[1:], whole=True)
    except (UsageError, UserError, ValueError) as e:
        return getattr(e, "message", "") or repr(e)
    return ""


class Commands(unittest.TestCase):
    """What messages propose."""

    def test_commands_run_as_printed(self):
        found = [(path.name, command) for path in PACKAGE.rglob("*.py") for command in proposed(path.read_text())]
        self.assertGreater(len(found), 15)
        for name, command in found:
            with self.subTest(f"{name}: {command}"):
                self.assertEqual(fault(command), "")

    def test_faults_are_found(self):
        for line in (
            'f"see: rscd data check {root}"',
            'f"see: rscd data check {quote(root)}."',
            '"see: rscd data check"',
            'f"try --set data.root={root}"',
            '"see: rscd train --train config/train/none.toml"',
        ):
            with self.subTest(line):
                self.assertTrue(any(map(fault, proposed(f"said = {line}"))))


if __name__ == "__main__":
    unittest.main()
