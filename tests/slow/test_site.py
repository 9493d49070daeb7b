"""The documentation site is built and crawled.

nbdev processes every notebook. Quarto takes seconds per page, so the sample has only the chapters and a few first pages
of the developer guide. `Makefile::pages` checks the links of all notebooks in their source."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import execute
import pytest
import quarto
import yaml
from crawl import Site

from docs import code_sections

pytestmark = pytest.mark.nightly

ROOT = Path(__file__).resolve().parents[2]
COPY = 'git ls-files -z --cached --others --exclude-standard | xargs -0 cp --parents -t "$0"; cd "$0"; git init -q'


def test_crawl_excuses_only_omitted_pages(tmp_path):
    links = ["00_core.ipynb", "core.html#name", "lost.html", "#nowhere"]
    (tmp_path / "index.html").write_text("".join(f'<a href="{link}">link</a>' for link in links))
    assert len(Site(tmp_path).problems()) == 4
    assert [problem.split()[1] for problem in Site(tmp_path, ["00_core.ipynb"]).problems()] == links[2:]


@pytest.mark.parametrize("extent", ["sample", pytest.param("whole", marks=pytest.mark.nightly)])
def test_site(extent, tmp_path):
    if not (quarto.find() or any(map(shutil.which, quarto.CLIENTS))):
        pytest.skip("there is no Quarto, and no micromamba to install it")
    guide = [page for section in code_sections() for page in section["contents"]]
    kept = {*execute.WALKTHROUGH, "nbs/distributed/data_parallel.ipynb"}
    kept |= {f"nbs/{section['contents'][0]}" for section in code_sections()[::5]}
    omitted = [page for page in guide if f"nbs/{page}" not in kept] if extent == "sample" else []
    subprocess.run(["bash", "-c", COPY, tmp_path], cwd=ROOT, check=True)
    settings = yaml.safe_load((file := tmp_path / "nbs/_quarto.yml").read_text())
    settings["project"]["render"] = [f"!{page}" for page in omitted]
    file.write_text(yaml.safe_dump(settings, sort_keys=False))
    (tmp_path / "README.md").touch()  # test_readme.py has nbdev write it
    quarto.find_or_install()
    activated = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PYTHONPATH": str(tmp_path)}
    subprocess.run(["nbdev_docs"], cwd=tmp_path, env=os.environ | activated, check=True)
    site = Site(tmp_path / "_docs", omitted)
    manual = [*ROOT.glob("docs/*.md"), *ROOT.glob("nbs/tutorials/*.ipynb")]
    assert len(site.pages) > len(manual) + len(guide) - len(omitted)
    assert site.problems() == []
    assert "quarto-sidebar" in site.pages[(site.folder / "start.html").resolve()].anchors
    linked = [target for page in site.pages.values() for target in page.targets]
    assert "../distributed/data_parallel.html#gossipdataparallel" in linked, "nbdev has not linked names in backticks"
    searched = json.loads((site.folder / "search.json").read_text())
    assert any("install" in section["title"].lower() for section in searched)
