"""Refreshes the outputs that are committed with the chapters: executes them, and keeps what a reader should see.

python .ci/outputs.py [NOTEBOOK ...], all chapters by default"""

import base64
import io
import json
import os
import re
import sys
import tempfile
from pathlib import Path
from typing import Any

import nbformat
from execute import CHAPTERS, ROOT, Client
from nbdev.clean import clean_nb
from PIL import Image

MAX_BYTES = 150_000  # of a chapter's outputs
LOCAL_PATH = re.compile(r"(?<![\w.<])/(?:tmp|home|root|Users|var)/")


def palette_png(encoded: str) -> str:
    """A PNG in base64, reduced to 256 colours."""
    image = Image.open(io.BytesIO(base64.b64decode(encoded))).convert("RGB")
    has_photographs = image.getcolors(5000) is None  # octree keeps a plot's few colours, median cut fine shades
    method = Image.Quantize.MEDIANCUT if has_photographs else Image.Quantize.FASTOCTREE
    image.quantize(method=method).save(buffer := io.BytesIO(), "png", optimize=True)
    return base64.b64encode(buffer.getvalue()).decode()


def trim(cell: Any) -> None:
    """Drop a cell's log lines, warnings and progress bars, and compress its figures."""
    cell.outputs = [output for output in cell.outputs if output.get("name") != "stderr"]
    for data in (output.get("data", {}) for output in cell.outputs):
        if "image/png" in data:
            data["image/png"] = palette_png(data["image/png"])


def problems(notebook: dict) -> list[str]:
    """Why a notebook's outputs cannot be committed."""
    outputs = [output for cell in notebook["cells"] for output in cell.get("outputs", [])]
    text = json.dumps([output | {"data": output.get("data", {}) | {"image/png": ""}} for output in outputs])
    text, size = text.replace("\\n", " "), len(json.dumps(outputs))
    found = {
        f"its outputs take {size} bytes, more than {MAX_BYTES}": size > MAX_BYTES,
        "an output is an error": any(output["output_type"] == "error" for output in outputs),
        "an output has a path of this machine": LOCAL_PATH.search(text)
        or any(f"{folder}/" in text for folder in (ROOT, tempfile.gettempdir())),
    }
    return [problem for problem, is_found in found.items() if is_found]


def refresh(path: Path) -> None:
    """Execute a chapter without its slow cells, and save it as `nbdev_clean` would."""
    notebook = nbformat.read(path, as_version=4)
    code = [cell for cell in notebook.cells if cell.cell_type == "code"]
    for cell in code:
        cell.outputs = []
    resources = {"metadata": {"path": str(path.parent)}}
    Client(notebook, kernel_name="python3", resources=resources, coalesce_streams=True, timeout=1200).execute()
    for cell in code:
        trim(cell)
    clean_nb(notebook, allowed_cell_metadata_keys=["tags"])
    if found := problems(notebook):
        sys.exit(f"{path.relative_to(ROOT)} was not saved: {'; '.join(found)}.")
    nbformat.write(notebook, path)


def main() -> None:
    """Refresh the chapters that the command line names, or all."""
    os.environ["IN_TEST"] = "1"
    chapters = [ROOT / name for name in CHAPTERS]
    for path in [Path(name).resolve() for name in sys.argv[1:]] or chapters:
        if path not in chapters:
            sys.exit(f"{path} is not committed with outputs; choose among {', '.join(CHAPTERS)}.")
        print(path.relative_to(ROOT), flush=True)
        refresh(path)


if __name__ == "__main__":
    main()
