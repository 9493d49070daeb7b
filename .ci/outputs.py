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
from execute import CHAPTERS, ROOT, WIDGET, Client
from nbdev.clean import clean_nb
from PIL import Image

MAX_BYTES = 200_000  # of a chapter's outputs
LOCAL_PATH = re.compile(r"(?<![\w.<])/(?:tmp|home|root|Users|var)/")


def compressed(png: str) -> dict[str, str]:
    """A figure in base64, by its media type: a plot as a PNG of 256 colours, one with photographs as a JPEG."""
    image, buffer = Image.open(io.BytesIO(base64.b64decode(png))).convert("RGB"), io.BytesIO()
    kind = "png" if image.getcolors(5000) else "jpeg"
    if kind == "png":
        image.quantize(method=Image.Quantize.MAXCOVERAGE, dither=Image.Dither.NONE).save(buffer, kind, optimize=True)
    else:
        image.save(buffer, kind, quality=80, optimize=True)
    return {f"image/{kind}": base64.b64encode(buffer.getvalue()).decode()}


def trim(cell: Any) -> None:
    """Drop a cell's log lines, warnings and progress bars, and compress its figures."""
    cell.outputs = [output for output in cell.outputs if output.get("name") != "stderr"]
    cell.outputs = [output for output in cell.outputs if WIDGET not in output.get("data", {})]
    for data in (output.get("data", {}) for output in cell.outputs):
        if "image/png" in data:
            data.update(compressed(data.pop("image/png")))


def problems(notebook: dict) -> list[str]:
    """Why a notebook's outputs cannot be committed."""
    outputs = [output for cell in notebook["cells"] for output in cell.get("outputs", [])]
    text = json.dumps(outputs)
    text, size = re.sub(r'"image/\w+": "[^"]*"|\\n', " ", text), len(text)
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
    notebook.metadata.pop("widgets", None)
    for cell in code:
        trim(cell)
    clean_nb(notebook, allowed_cell_metadata_keys=["tags"])
    if found := problems(notebook):
        sys.exit(f"{path.relative_to(ROOT)} was not saved: {'; '.join(found)}.")
    nbformat.write(notebook, path)


def main() -> None:
    """Refresh the chapters that the command line names, or all."""
    os.environ |= {"IN_TEST": "1", "RSCD_LOG_STREAM": "stderr"}
    chapters = [ROOT / name for name in CHAPTERS]
    for path in [Path(name).resolve() for name in sys.argv[1:]] or chapters:
        if path not in chapters:
            sys.exit(f"{path} is not committed with outputs; choose among {', '.join(CHAPTERS)}.")
        print(path.relative_to(ROOT), flush=True)
        refresh(path)


if __name__ == "__main__":
    main()
