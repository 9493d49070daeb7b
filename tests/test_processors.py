"""What the site shows of a module's notebook."""

import unittest

from execnb.nbio import dict2nb, mk_cell, new_nb
from processors import SiteFilter

FUNCTION = 'def double(x):\n    "Twice x."\n    return 2 * x'
CLASS = """from functools import cached_property

class Pair:
    "Two numbers."
    def swap(self):
        "Exchange them."
    @cached_property
    def total(self):
        "Their sum."
    def _check(self):
        "Private."
"""
LONG_TEST = "x = 1\n" * 9 + "assert x"


def page(*sources: str, hides_tests: bool = True) -> str:
    """The text and the code on the page of a notebook. Cells that end with a colon are prose."""
    cells = [mk_cell(source, "markdown" if source.endswith(":") else "code") for source in sources]
    notebook = dict2nb(new_nb([mk_cell("# Title", "markdown"), *cells]))
    notebook.path_ = "module.ipynb"
    SiteFilter(hides_tests)(notebook)
    outputs = [output for cell in notebook.cells for output in cell.get("outputs", [])]
    texts = ["".join(output["data"]["text/markdown"]) for output in outputs]
    return "\n".join([cell.source for cell in notebook.cells] + texts)


class Definitions(unittest.TestCase):
    """Exported functions and classes."""

    def test_each_is_shown_once(self):
        for directive in ("export", "exports"):
            text = page(f"#| {directive}\n{FUNCTION}")
            self.assertEqual((text.count("def double"), text.count("Twice x.")), (1, 1), text)
            self.assertEqual("return 2 * x" in text, directive == "exports")
            self.assertIn("{#double}" if directive == "exports" else "### double", text)

    def test_names_are_linked_outside_signatures(self):
        text = page('#| export\ndef wrap(\n    model,  # for `parallelize`\n):\n    "Call `parallelize`."')
        self.assertIn("# for `parallelize`", text)
        self.assertIn("Call [`parallelize`](", text)

    def test_public_methods_are_documented(self):
        text = page(f"#| export\n{CLASS}", "show_doc(Pair.swap)")
        self.assertEqual([text.count(said) for said in ("Exchange them.", "Their sum.", "Private.")], [1, 1, 0], text)


class Tests(unittest.TestCase):
    """Cells that assert."""

    def test_examples_stay(self):
        for example in ("assert 1 + 1 == 2", f"{LONG_TEST}\nplt.show()", f"#| code-fold: false\n{LONG_TEST}"):
            self.assertIn(example, page("y = 2", example))
        self.assertIn(LONG_TEST, page("y = 2", LONG_TEST, hides_tests=False))

    def test_tests_go_with_their_setup(self):
        for test in (LONG_TEST, "#| slow\nassert x", "test_fail(f)"):
            text = page("An example:", "1 + 1", "y = 2", test, "z = 3", "assert z")
            self.assertTrue(text.endswith("An example:\n1 + 1"), text)

    def test_tests_that_prose_introduces_are_collapsed(self):
        text = page("It holds:", "y = 2", LONG_TEST, "test_fail(f)")
        folded = f'It holds:\n#| code-fold: true\n#| code-summary: "Tests"\ny = 2\n\n{LONG_TEST}\n\ntest_fail(f)'
        self.assertTrue(text.endswith(folded), text)

    def test_collapsed_tests_keep_their_outputs(self):
        test = mk_cell(f"{LONG_TEST}\nprint(x)")
        test.outputs = [{"output_type": "stream", "name": "stdout", "text": ["1\n"]}]
        notebook = dict2nb(new_nb([mk_cell("# Title", "markdown"), mk_cell("1 + 1"), test]))
        notebook.path_ = "module.ipynb"
        SiteFilter(hides_tests=True)(notebook)
        self.assertIn("code-fold: true", notebook.cells[-1].source)
        self.assertEqual(["".join(output["text"]) for output in notebook.cells[-1].outputs], ["1\n"])
