"""Methods that `@patch` adds are type-checked, and errors name the lines of the exported module."""

import re
import tempfile
import unittest
from pathlib import Path

from lint import type_errors

MODULE = """from fastcore.basics import patch

class Counter:
    count: int = 0

def early(counter: Counter) -> str:
    return counter.twice  # wrong

@patch(as_prop=True)
def twice(self: Counter) -> int:
    return 2 * self.count

@patch
def add(
    self: Counter,
    n: int,
) -> None:
    self.count += n + self.twice
    print(self.missing)  # wrong
"""
CALLER = """from rscd_nb.counter import Counter

Counter().add(Counter().twice)
Counter().add("one")  # wrong
"""


def errors(**modules: str) -> str:
    """What the type checker says about a package of these modules."""
    with tempfile.TemporaryDirectory() as root:
        Path(root, "rscd_nb").mkdir()
        for name, source in {"__init__": "", **modules}.items():
            Path(root, f"rscd_nb/{name}.py").write_text(source)
        return type_errors(Path(root), [f"rscd_nb/{name}.py" for name in modules])


class Patches(unittest.TestCase):
    def test_errors_in_methods_and_callers(self):
        modules = dict(counter=MODULE, caller=CALLER)
        lines = [(name, *line) for name, source in modules.items() for line in enumerate(source.splitlines(), 1)]
        wrong = [(name, str(number)) for name, number, line in lines if line.endswith("# wrong")]
        self.assertCountEqual(re.findall(r"(\w+)\.py:(\d+)", errors(**modules)), wrong)

    def test_correct_module(self):
        self.assertEqual(errors(counter=re.sub(r"\S.*# wrong", "raise NotImplementedError", MODULE)), "")

    def test_super_without_arguments(self):
        self.assertIn("super(Class, self)", errors(counter=MODULE + "    super().__init__()"))

    def test_class_of_another_module(self):
        self.assertIn("same notebook", errors(counter=MODULE.replace("class Counter", "class Other")))
