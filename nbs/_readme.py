"""Quarto's post-render script: make `nbdev_readme` write the README that `make reports` writes.

nbdev renders index.ipynb without executing it, which would leave out its figure, its table and its numbers."""

import os
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


def main() -> None:
    """If Quarto has rendered the README, discard its output and execute the notebook."""
    rendered = Path(os.environ.get("QUARTO_PROJECT_OUTPUT_FILES", ""))
    if rendered.name != "README.md":
        return
    rendered.unlink()
    from rscd_nb.analysis.report import write_readme
    from rscd_nb.core import UserError

    try:
        write_readme(ROOT / "reports", ROOT / "README.md")
    except UserError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
