"""Linter, formatter and type checker on every file that `extend-exclude` in pyproject.toml does not exempt.

Ruff reads the notebooks themselves; the type checker, and the rule that functions are annotated, their modules."""

import ast
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
BIN = Path(sys.executable).parent


def exempt_files() -> set[str]:
    """The exempt files; a name that no file has any longer is an error, so that the list can only shrink."""
    names = set(tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]["extend-exclude"])
    if gone := sorted(name for name in names if not (ROOT / name).exists()):
        sys.exit(f"pyproject.toml exempts files that do not exist, take them from the list: {', '.join(gone)}")
    return names


def source_of(module: Path) -> str:
    """The notebook that a module of the package is written from, or the module itself."""
    found = re.search(r"File to edit: (?:\.\./)+(\S+\.ipynb)", module.read_text())
    return found[1] if found else str(module.relative_to(ROOT))


def typed_files(exempt: set[str]) -> list[str]:
    """Modules of notebooks that are not exempt, and the programs of .ci."""
    modules = [path for path in sorted((ROOT / "rscd_nb").rglob("[!_]*.py")) if source_of(path) not in exempt]
    programs = [path for path in sorted((ROOT / ".ci").glob("*.py")) if source_of(path) not in exempt]
    return [str(path.relative_to(ROOT)) for path in modules + programs]


def patch_decorator(node: ast.FunctionDef) -> ast.expr | None:
    """A function's `@patch` or `@patch(...)`."""
    return next((found for found in node.decorator_list if re.match(r"patch($|\()", ast.unparse(found))), None)


def as_method(node: ast.FunctionDef, decorator: ast.expr, lines: list[str]) -> list[tuple[int, str]]:
    """The numbered lines of a patched function, as they would stand in its class."""
    if "super()" in ast.unparse(node):
        raise ValueError(f"{node.lineno}: super() fails outside a class body; write super(Class, self)")
    method = {n: lines[n - 1] for n in range(node.decorator_list[0].lineno, (node.end_lineno or 0) + 1)}
    builtin = dict(as_prop="@property", set_prop=f"@{node.name}.setter", cls_method="@classmethod")
    method[decorator.lineno] = "".join(builtin.get(option.arg, "") for option in getattr(decorator, "keywords", []))
    first = node.args.args[0]
    method[first.lineno] = method[first.lineno].replace(ast.unparse(first), first.arg, 1)
    return [(number, f"    {line}") for number, line in method.items()]


def fold_patches(source: str) -> list[tuple[int, str]]:
    """A module's lines with their original numbers, after moving each `@patch` function into its class."""
    lines, body = source.split("\n"), ast.parse(source).body
    ends = {node.name: node.end_lineno or 0 for node in body if isinstance(node, ast.ClassDef)}
    places = {number: [(number, line)] for number, line in enumerate(lines, 1)}
    for node in body:
        if isinstance(node, ast.FunctionDef) and (decorator := patch_decorator(node)):
            owner = getattr(node.args.args[0].annotation, "id", "")
            if owner not in ends:
                raise ValueError(f"{node.lineno}: @patch must extend a class of the same notebook")
            for number, line in as_method(node, decorator, lines):
                del places[number]
                places[ends[owner]].append((number, line))
    return [line for place in places.values() for line in place]


def type_errors(root: Path, files: list[str]) -> str:
    """What ty finds in these files. It does not know `@patch`, so it reads a copy with ordinary methods."""
    with tempfile.TemporaryDirectory() as copy:
        shutil.copy(ROOT / "pyproject.toml", copy)
        numbers = {}
        for folder in ("rscd_nb", ".ci", "tests"):
            Path(copy, folder).mkdir()
            for path in (root / folder).rglob("*.py"):
                name = str(path.relative_to(root))
                try:
                    numbers[name], lines = zip(*fold_patches(path.read_text()))
                except ValueError as error:
                    return f"{name}:{error}"
                Path(copy, name).parent.mkdir(parents=True, exist_ok=True)
                Path(copy, name).write_text("\n".join(lines))
        command = [BIN / "ty", "check", "--python", BIN.parent, "--output-format", "concise", *files]
        environment = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}  # not the originals
        done = subprocess.run(command, cwd=copy, env=environment, capture_output=True, text=True)
    found = re.sub(r"(?m)^(\S+\.py):(\d+):\d+", lambda at: f"{at[1]}:{numbers[at[1]][int(at[2]) - 1]}", done.stdout)
    return f"{found}{done.stderr}^ ty check" if done.returncode else ""


def main() -> None:
    """Run all checks, and tell how many files they do not look at."""
    exempt = exempt_files()
    typed = typed_files(exempt)
    sources = ["--no-force-exclude", ".", *map(str, ROOT.glob("rscd_nb/legacy/*.py"))]  # which has no notebooks
    commands = [
        ["ruff", "check", "--quiet", *sources],
        ["ruff", "format", "--check", *sources],
        ["ruff", "check", "--quiet", "--isolated", "--select", "ANN", "--ignore", "ANN204,ANN401", *typed],
    ]
    bad = 0
    for command in commands:
        status = subprocess.run([BIN / command[0], *command[1:]], cwd=ROOT).returncode
        if status:
            print(f"^ {' '.join(command[:3])}", flush=True)
        bad += bool(status)
    if errors := type_errors(ROOT, typed):
        print(errors)
    print(f"{len(exempt) - 1} older files are exempt, {len(typed)} are checked for types")
    sys.exit(bool(bad or errors))


if __name__ == "__main__":
    main()
