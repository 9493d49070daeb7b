"""nbdev processors for the site: what a module's page shows of its definitions, examples and tests."""

import ast
import re
from collections.abc import Iterator
from itertools import groupby
from typing import Any

from execnb.nbio import mk_cell
from nbdev import processors
from nbdev.doclinks import NbdevLookup
from nbdev.process import Processor
from nbdev.showdoc import showdoc_nm

MAX_EXAMPLE_LINES = 8  # a longer cell that asserts is a test
ASSERTS = re.compile(r"\bassert\b|\bAssertionError\b|\b(test_(eq|ne|is|close|fail)|assert_)\w*\(")
EXPECTS_ERROR = re.compile(r"\btest_fail\(|\braise AssertionError\b")
DRAWS = re.compile(r"\bplt\.show\(\)")
PRINTS = re.compile(r"^\s*(print|display)\(", re.M)


def public_definitions(statements: list[ast.stmt]) -> list[ast.FunctionDef | ast.ClassDef]:
    """The functions and classes among these statements whose names have no leading underscore."""
    return [node for node in statements if isinstance(node, ast.FunctionDef | ast.ClassDef) and node.name[0] != "_"]


def show_doc_calls(cell: Any) -> Iterator[str]:
    """Code that documents a cell's public functions and classes, and their methods that have a docstring."""
    for node in public_definitions(cell.parsed_() or []):
        yield f"show_doc({showdoc_nm(node)})"
        methods = public_definitions(node.body) if isinstance(node, ast.ClassDef) else []
        for method in filter(ast.get_docstring, methods):
            name = f"{node.name}.{method.name}"
            is_cached = any("cached_property" in ast.unparse(found) for found in method.decorator_list)
            yield f"show_doc({f'property({name}.func)' if is_cached else name}, name={name!r}, title_level=4)"


class DocumentExports(Processor):
    """Show each definition once: `#| export` as signature and docstring, `#| exports` as source."""

    def begin(self) -> None:
        """Add the cells that document definitions, and the targets of links to those that show their source."""
        cells, written = [], "".join(cell.source for cell in self.nb.cells)
        for cell in self.nb.cells:
            directives = cell.directives_ if cell.cell_type == "code" and "hide" not in cell.directives_ else {}
            if "exports" in directives:
                anchors = (f"[]{{#{node.name.lower()}}}" for node in public_definitions(cell.parsed_() or []))
                cells.append(mk_cell("".join(anchors), "markdown"))
                cell.source = f"#| classes: exported\n{cell.source}"
            cells.append(cell)
            if "export" in directives:
                calls = (call for call in show_doc_calls(cell) if re.split("[,)]", call)[0] + ")" not in written)
                cells += map(mk_cell, calls)
        self.nb.cells = cells
        self.nb.has_docs_ = any(cell.source.startswith("show_doc(") for cell in cells)


def add_links(cell: Any) -> None:
    """Link names in backticks to their documentation. nbdev's own processor also does so inside signatures."""
    if cell.cell_type == "markdown":
        cell.source = NbdevLookup().linkify(cell.source)
    for data in (output.get("data", {}) for output in cell.get("outputs", [])):
        if text := "".join(data.get("text/markdown", "")):
            data["text/markdown"] = NbdevLookup().linkify(text).splitlines(keepends=True)


def is_test(cell: Any, follows_test: bool) -> bool:
    """Whether a cell is a regression test: it asserts and is slow, long or expects an error, or continues a test."""
    if DRAWS.search(cell.source):
        return False
    asserts, is_slow = bool(ASSERTS.search(cell.source)), bool({"slow", "slurm", "nightly"} & cell.directives_.keys())
    if follows_test:
        return asserts or is_slow or "run_workers(" in cell.source
    is_long = len(cell.source.splitlines()) > MAX_EXAMPLE_LINES
    return asserts and (is_slow or is_long or bool(EXPECTS_ERROR.search(cell.source)))


def is_setup(cell: Any) -> bool:
    """Whether a cell only prepares the next one: it checks nothing and shows nothing."""
    has_value = isinstance((cell.parsed_() or [None])[-1], ast.Expr)
    return not (has_value or any(pattern.search(cell.source) for pattern in (ASSERTS, DRAWS, PRINTS)))


def find_tests(cells: list) -> set[int]:
    """The indices of the tests and of the cells that set them up. An author's `#| code-fold` overrules this."""
    tests, setup, follows_test = set(), [], False
    for index, cell in enumerate(cells):
        is_kept = cell.cell_type != "code" or {"exports", "code-fold:"} & cell.directives_.keys()
        is_kept = is_kept or "show_doc(" in cell.source
        if not is_kept and is_setup(cell):
            setup.append(index)
            continue
        if follows_test := not is_kept and is_test(cell, follows_test):
            tests |= {*setup, index}
        setup = []
    return tests


class HideTests(Processor):
    """Leave tests out of a page. Those that prose introduces or that have outputs are collapsed instead."""

    def begin(self) -> None:
        """Remove or collapse each run of tests."""
        tests, cells = find_tests(self.nb.cells), []
        for are_tests, (*run,) in groupby(self.nb.cells, lambda cell: cell.idx_ in tests):
            outputs = [output for cell in run for output in cell.get("outputs", [])]
            if not are_tests:
                cells += run
            elif outputs or cells[-1].cell_type == "markdown":
                source = "\n\n".join(re.sub(r"(?m)^#\|.*\n", "", cell.source) for cell in run)
                cells.append(mk_cell(f'#| code-fold: true\n#| code-summary: "Tests"\n{source}'))
                cells[-1].outputs = outputs  # `mk_cell` would discard them
        self.nb.cells = cells


class SiteFilter(processors.FilterDefaults):
    """nbdev's processors, with ours in place of those that document and link definitions."""

    def __init__(self, hides_tests: bool):
        self.hides_tests = hides_tests

    def procs(self) -> list:
        """The processors, in the order in which they run."""
        unused = (processors.add_fold, processors.mv_exports)
        ours = {processors.add_show_docs: DocumentExports, processors.add_links: add_links}
        procs = [ours.get(proc, proc) for proc in self.base_procs() if proc not in unused]
        return procs + [HideTests] * self.hides_tests
