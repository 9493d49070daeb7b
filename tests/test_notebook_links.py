"""Links to sections of the report notebooks lead to the headings as Jupyter names them."""

from pathlib import Path
from urllib.parse import unquote, urldefrag

import nbformat
import pytest
from bs4 import BeautifulSoup
from nbconvert import HTMLExporter

pytestmark = pytest.mark.slow

NBS = Path(__file__).resolve().parents[1] / "nbs"


def test_links_between_the_report_notebooks():
    exporter = HTMLExporter(template_name="basic")
    paths = [NBS / "index.ipynb", *(NBS / f"analysis/{name}.ipynb" for name in ("results", "method", "appendix"))]
    pages = {
        path: BeautifulSoup(exporter.from_notebook_node(nbformat.read(path, 4))[0], "html.parser") for path in paths
    }
    headings = {(path, unquote(str(tag["id"]))) for path, page in pages.items() for tag in page.select("[id]")}
    links = set()
    for path, page in pages.items():
        for link in page.select("a[href*='#']:not(.anchor-link)"):
            file, anchor = urldefrag(unquote(str(link["href"])))
            if (target := path.parent / (file or path.name)) in pages:
                links.add((target, anchor))
    assert len(links) > 10
    assert links - headings == set()
