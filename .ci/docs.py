"""The documentation site: `docs.py` builds it in _docs. Where there is no Quarto, it comes from conda-forge.

nbdev makes the pages of notebooks. README, docs/, Method and Results join them, and Quarto renders."""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import traceback
import warnings
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import filterfalse
from pathlib import Path
from typing import Any
from urllib.parse import urldefrag

import execute
import quarto
import yaml
from nbdev.config import get_config
from nbdev.doclinks import _nbpath2html
from nbdev.serve_drv import exec_nb
from processors import SiteFilter

ROOT = Path(__file__).resolve().parent.parent
REPORTS = ("reports/method.md", "reports/results.md", "reports/appendix.md")
OTHERS = {"README.md": "index.md", "CONTRIBUTING.md": "docs/contributing.md", "CHANGELOG.md": "docs/changelog.md"}
ELSEWHERE = {  # notebooks that write a page, and the page that the site has in their place
    "nbs/index.ipynb": "README.md",
    "nbs/analysis/method.ipynb": "reports/method.md",
    "nbs/analysis/results.ipynb": "reports/results.md",
    "nbs/analysis/appendix.ipynb": "reports/appendix.md",
}
TEMPLATES = ("nbs/analysis/runs_method.ipynb", "nbs/analysis/runs_results.ipynb")  # of reports on a user's own runs
STUDY = "docs/study.md"
TO_CHANGE = ("docs/architecture.md", "docs/contributing.md")  # what belongs to the part on the code
SHOWN = (".csv", ".json", ".png", ".svg", ".txt")  # files that a browser shows; others get .txt behind their name
LINK = re.compile(r"\[((?:[^\[\]]|\[[^\[\]]*\])*)\]\(([^()\s]+)\)")
FIGURE = re.compile(r"^!\[([^\]\"]+)\]\((\S+)\)(?=\n\n\*\w)", re.M)  # with a caption below, which Quarto would repeat
ROW = re.compile(r"^\|.*$", re.M)  # of a table
WIDGET_SCRIPTS = re.compile(  # RequireJS and jQuery, from another server
    r"""<script src="https://[^"]*/(require|jquery)\.min\.js"[^>]*></script>"""
    r"""|<script[^>]*>define\('jquery'[^<]*</script>"""
)


# Links


def page_of(source: str) -> str | None:
    """Where the site has a file of the repository as a page, or None."""
    source = ELSEWHERE.get(source, source)
    if source in OTHERS:
        return OTHERS[source]
    if source.startswith("nbs/") and source.endswith(".ipynb") and source not in TEMPLATES:
        return source.removeprefix("nbs/")
    return source if source in REPORTS or re.fullmatch(r"docs/\w+\.md", source) else None


def copy_of(source: str, tree: Path) -> str:
    """Copy a file that is no page to the site; where it lies there."""
    copied = source if Path(source).suffix in SHOWN else f"{source}.txt"
    (tree / copied).parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(ROOT / source, tree / copied)
    return copied


def link_on_site(found: re.Match, source: str, page: str, tree: Path) -> str:
    """A link as the site has it; the text alone where the site has no page, as for a folder."""
    file, anchor = urldefrag(found[2])
    target = os.path.relpath(ROOT / Path(source).parent / file, ROOT)
    if not file or re.match(r"[a-z]+:|/", file) or not (ROOT / target).exists():
        return found[0]
    if (ROOT / target).is_dir() or target in TEMPLATES:
        return found[1]
    to = os.path.relpath(page_of(target) or copy_of(target, tree), Path(page).parent)
    return f"[{found[1]}]({to}{'#' * bool(anchor)}{anchor})"


def relink(text: str, source: str, page: str, tree: Path) -> str:
    """A page's text, with links that hold on the site."""
    return LINK.sub(partial(link_on_site, source=source, page=page, tree=tree), text)


# Pages


def with_title(text: str, **options: Any) -> str:
    """A Markdown page whose first heading is its title for Quarto, and so for navigation and search."""
    title, _, rest = text.removeprefix("# ").partition("\n")
    return f"---\n{yaml.safe_dump({'title': title} | options, allow_unicode=True)}---\n{rest}"


def citation() -> str:
    """How to cite the project, from CITATION.cff."""
    about = yaml.safe_load((ROOT / "CITATION.cff").read_text())
    authors = " and ".join(f"{{{author['name']}}}" for author in about["authors"])
    fields = {"title": f"{{{about['title']}}}", "author": authors, "version": about["version"]}
    lines = "\n".join(f"  {name} = {{{value}}}," for name, value in fields.items())
    return f"## Cite\n\n```bibtex\n@software{{rscd_nb,\n{lines}\n}}\n```\n"


def home(text: str) -> str:
    """The front page: README, with buttons below its title, and how to cite."""
    code = get_config(path=ROOT).git_url or "docs/architecture.md"
    places = {
        "Get started": "start.ipynb",
        "The study": "docs/study.md",
        "Results": REPORTS[1],
        "Code": code,
        "Cite": "#cite",
    }
    buttons = " ".join(f"[{name}]({to}){{.btn .btn-outline-primary}}" for name, to in places.items())
    title, said, rest = re.split(r"\n+> (.*)\n", text, maxsplit=1)
    return with_title(f"{title}\n\n::: buttons\n{buttons}\n:::\n{rest}\n{citation()}", subtitle=said)


def add_markdown(source: str, tree: Path) -> None:
    """Write a Markdown file of the repository as a page of the site."""
    page = page_of(source)
    assert page, source
    text = relink((ROOT / source).read_text(), source, page, tree)
    text = ROW.sub(lambda row: row[0].replace(" ± ", "\u00a0±\u00a0"), text)  # a number stays beside its interval
    text = FIGURE.sub(r'![](\2){fig-alt="\1"}', text)
    path = tree / page
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(home(text) if page == "index.md" else with_title(text))


def in_lines(text: str) -> list[str]:
    """A text as notebooks hold it: Quarto loses the line breaks of one that is whole."""
    return text.splitlines(keepends=True)


def change_texts(path: Path, change: Callable[[str], str]) -> None:
    """Change the Markdown of a notebook: its prose, and what nbdev writes about functions and classes."""
    notebook = json.loads(path.read_text())
    for cell in notebook["cells"]:
        if cell["cell_type"] != "code":
            cell["source"] = in_lines(change("".join(cell["source"])))
        for output in cell.get("outputs", []):
            if "text/markdown" in output.get("data", {}):
                output["data"]["text/markdown"] = in_lines(change("".join(output["data"]["text/markdown"])))
    path.write_text(json.dumps(notebook))


def add_front_matter(path: Path, **options: Any) -> None:
    """Set Quarto's options for a notebook's page."""
    notebook = json.loads(path.read_text())
    front = next(cell for cell in notebook["cells"] if cell["cell_type"] == "raw")
    front["source"] = ["---\n", *in_lines(yaml.safe_dump(options)), *in_lines("".join(front["source"]))[1:]]
    path.write_text(json.dumps(notebook))


def add_pages(tree: Path) -> None:
    """Give the site, beside nbdev's pages, its front page, the manual, Method and Results, and its navigation."""
    has_address = bool(get_config(path=ROOT).git_url)
    for source in (*ELSEWHERE, *TEMPLATES):
        (tree / source.removeprefix("nbs/")).unlink()
    for path in sorted(tree.rglob("*.ipynb")):
        page = path.relative_to(tree).as_posix()
        change_texts(path, partial(relink, source=f"nbs/{page}", page=page, tree=tree))
        if not has_address:  # nbdev's links to the code of functions lead nowhere
            change_texts(path, partial(re.sub, r"\[source\]\(/blob/[^)]*\)\{[^}]*\}", ""))
        if execute.is_module(ROOT / "nbs" / page) and f"nbs/{page}" not in execute.WALKTHROUGH:
            add_front_matter(path, search=False)  # readers search for words of the manual
    for section in code_sections():  # every developer sidebar links to a section's first page
        add_front_matter(tree / section["contents"][0], sidebar=section["section"])
    for name in (*OTHERS, *manual(), *REPORTS):
        add_markdown(name, tree)
    write_settings(tree)


# Navigation


def manual() -> list[str]:
    """The pages of docs/: the study, then the others in the order of README's table."""
    text = (ROOT / "README.md").read_text()
    rows = re.findall(r"\]\((docs/\w+\.md)\)", text.rpartition("\n## Pages\n")[2])
    there = {f"docs/{path.name}" for path in (ROOT / "docs").glob("*.md")}
    return [name for name in dict.fromkeys([STUDY, *rows, *sorted(there)]) if name in there]


def on_site(contents: list) -> Iterator[Any]:
    """Entries of nbs/sidebar.yml without notebooks that the site leaves out."""
    for item in contents:
        if isinstance(item, dict):
            if inner := list(on_site(item["contents"])):
                yield item | {"contents": inner}
        elif f"nbs/{item}" not in (*ELSEWHERE, *TEMPLATES):
            yield item


def is_study(item: Any) -> bool:
    """Whether an entry is the section on the study."""
    return isinstance(item, dict) and item["section"] == "The study"


def is_for_users(item: Any) -> bool:
    """Whether an entry belongs to the part for those who use the project."""
    first = item["contents"][0] if isinstance(item, dict) else item
    return is_study(item) or str(first).startswith(("start.", "tutorials/", "explore/"))


def sidebar_entries() -> list[Any]:
    """The site's entries of nbs/sidebar.yml."""
    return list(on_site(yaml.safe_load((ROOT / "nbs" / "sidebar.yml").read_text())["website"]["sidebar"]["contents"]))


def code_sections() -> list[dict]:
    """The sections of the developer guide."""
    return [item for item in sidebar_entries() if isinstance(item, dict) and not is_for_users(item)]


def developer_sidebar(expanded: str | None = None) -> dict:
    """The pages of one section, and a link to each other section.

    Quarto renders the sidebar anew for every page, so one with all notebooks would slow the build."""
    contents: list[Any] = [*TO_CHANGE]
    for item in filterfalse(is_for_users, sidebar_entries()):
        is_collapsed = isinstance(item, dict) and item["section"] != expanded
        contents.append({"text": item["section"], "href": item["contents"][0]} if is_collapsed else item)
    return {"id": expanded or "change", "title": "Developer guide", "contents": contents}


def sidebars() -> list[dict]:
    """The sidebar of the user guide, and those of the developer guide."""
    entries = sidebar_entries()
    pages = [name for name in manual() if name not in TO_CHANGE]
    use = ["index.md", *(item for item in entries if is_for_users(item))]
    study = next(filter(is_study, entries))
    study["contents"] = [*REPORTS, *study["contents"]]
    use.insert(use.index(study) + 1, {"section": "Manual", "contents": pages})
    look = {"style": "floating", "collapse-level": 1}
    return [
        {"id": "use", "title": "User guide", "contents": [*use, "docs/changelog.md"]} | look,
        developer_sidebar() | look,
        *(developer_sidebar(section["section"]) | look for section in code_sections()),
    ]


def write_settings(tree: Path) -> None:
    """Complete nbs/_quarto.yml with the sidebars and with what settings.ini says."""
    config = get_config(path=ROOT)
    settings = yaml.safe_load((tree / "_quarto.yml").read_text())
    copied = {path.relative_to(tree).parts[0] for path in tree.rglob("*.*") if path.suffix in SHOWN}
    del settings["project"]["post-render"]  # for nbdev_readme
    settings["project"] |= {"output-dir": "_docs", "resources": sorted(copied)}
    website = settings["website"]
    website |= {"title": config.title, "description": config.description, "sidebar": sidebars()}
    if config.git_url:
        website |= {"repo-url": config.git_url, "repo-branch": config.branch, "repo-actions": ["issue"]}
    if config.doc_host:  # a card for messengers needs a whole address
        website |= {"site-url": config.doc_host + config.doc_baseurl, "open-graph": True}
        website["twitter-card"] = {"card-style": "summary_large_image"}
    (tree / "_quarto.yml").write_text(yaml.safe_dump(settings, sort_keys=False, allow_unicode=True))


# The site


def process_notebooks(tree: Path) -> None:
    """Copy nbs/ to a new folder, and have nbdev make pages of its notebooks."""
    shutil.copytree(ROOT / "nbs", tree, ignore=shutil.ignore_patterns(".*", "_*"))
    shutil.copy(ROOT / "nbs/_quarto.yml", tree)
    child = os.fork()
    if not child:  # notebooks leave threads behind, for which an interpreter would wait at its end
        code = 1
        try:
            os.chdir(ROOT)
            os.environ["IN_TEST"] = "1"
            sys.path.insert(0, str(ROOT))
            warnings.filterwarnings("ignore", "Found cells containing imports")  # pages.py finds those that do harm
            for path in sorted(tree.rglob("*.ipynb")):
                hides_tests = execute.is_module(path) and f"nbs/{path.relative_to(tree)}" not in execute.WALKTHROUGH
                exec_nb(path, path, partial(SiteFilter, hides_tests))
            code = 0
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(code)
    if os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
        sys.exit("the notebooks' pages cannot be made")


def documented(tree: Path) -> set[str]:
    """The functions and classes that have a heading or an anchor, as PAGE#ANCHOR. Those of `exporti` have neither."""
    found = set()
    for path in tree.rglob("*.ipynb"):
        page = _nbpath2html(path.relative_to(tree)).as_posix()
        names = re.findall(r'(?:"|\\n)#+ (\w+)(?:\\n|")|\[\]\{#(\w+)\}', path.read_text())
        found |= {f"{page}#{(heading or anchor).lower()}" for heading, anchor in names}
    return found


def link_within(tree: Path) -> None:
    """Make nbdev's links to functions relative: the site works at any address, and as a folder."""
    config = get_config(path=ROOT)
    site = re.escape(f"]({config.doc_host}{config.doc_baseurl}/")
    method = rf"({site}[^)#]*#\w+)\.\w+\)"  # has no heading: the link leads to its class
    nested = rf"\[\[(`[^`]+`){site}[^)]*\)\]\("  # nbdev's link in the text of an author's link, which wins
    headings = documented(tree)

    def to_heading_or_page(link: re.Match) -> str:
        return link[0] if link[2] + link[3] in headings else f"{link[1]}{link[2]})"

    for path in tree.rglob("*.ipynb"):
        up = "../" * (len(path.relative_to(tree).parts) - 1) or "./"
        change_texts(path, partial(re.sub, nested, r"[\1]("))
        change_texts(path, partial(re.sub, method, r"\1)"))
        change_texts(path, partial(re.sub, rf"({site})([^)#]*)(#\w+)\)", to_heading_or_page))
        change_texts(path, partial(re.sub, site, f"]({up}"))


def show_panels(tree: Path) -> None:
    """Execute the notebooks whose panels move in JupyterLab: the site has pictures of them."""
    for page in ("start.ipynb", *sorted(f"explore/{path.name}" for path in (tree / "explore").glob("*.ipynb"))):
        if '"image/png"' not in (tree / page).read_text():
            execute.execute(tree / page, (ROOT / "nbs" / page).parent)


def drop_widget_scripts(site: Path) -> None:
    """Quarto takes every output in HTML for a widget, and adds scripts for it. Tables and pictures need none."""
    for path in site.rglob("*.html"):
        path.write_text(WIDGET_SCRIPTS.sub("", path.read_text()))


def main(omitted: Iterable[str] = ()) -> None:
    """Build the site. Its test has some notebooks `omitted` from rendering, by their paths in nbs/."""
    command = quarto.find_or_install()  # first: without it there will be no site
    with tempfile.TemporaryDirectory() as folder:  # not _proc, which nbdev_readme takes for its cache
        process_notebooks(tree := Path(folder, "site"))
        show_panels(tree)
        add_pages(tree)
        link_within(tree)
        for page in omitted:
            (tree / page).unlink()
        subprocess.run([command, "render", "--no-cache"], cwd=tree, check=True)
        drop_widget_scripts(tree / "_docs")
        shutil.rmtree(ROOT / "_docs", ignore_errors=True)
        shutil.move(tree / "_docs", ROOT / "_docs")
    print("the site is in _docs: open _docs/index.html, or type python -m http.server --directory _docs")


if __name__ == "__main__":
    sys.exit(main())
