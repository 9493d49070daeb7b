"""Check the site in _docs for dead links, missing images, unreachable pages and unrendered markup."""

import re
import sys
from collections.abc import Iterable
from functools import cached_property
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urldefrag

from nbdev.doclinks import _nbpath2html

# Of nbdev, Quarto and widgets.
MARKERS = re.compile(r"`?\{python\}|^:::|\{fig-alt=|\{\.btn|^#\| |\{\{<|VBox\(|output-file:", re.M)
EXPLAINS_MARKERS = "report_text.html"
ELSEWHERE = re.compile(r"(https?:)?//")
IN_STYLES = re.compile(r"""(?:@import\s*|url\()["']?((?:https?:)?//[^"')]+)""")  # what a style sheet loads


class Page(HTMLParser):
    """What a rendered page links to and shows, its anchors, and its text outside code."""

    def __init__(self, path: Path):
        super().__init__()
        self.targets: list[str] = []
        self.loads: list[str] = []  # what a browser fetches unasked
        self.anchors: set[str] = set()
        self.prose: list[str] = []
        self.inside: list[str] = []  # elements whose text is not prose
        self.feed(path.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        """Collect addresses and names."""
        for name, value in attrs:
            if name in ("href", "src") and value:
                self.targets.append(value)
                if name == "src" or ("rel", "stylesheet") in attrs:
                    self.loads.append(value)
            elif name in ("id", "name") and value:
                self.anchors.add(value)
        if tag in ("pre", "code", "script", "style"):
            self.inside.append(tag)

    def handle_endtag(self, tag: str) -> None:
        """Leave code."""
        if self.inside and self.inside[-1] == tag:
            self.inside.pop()

    def handle_data(self, data: str) -> None:
        """Collect prose, and inline expressions that nobody has filled in: Quarto sets them as code."""
        if not self.inside or (self.inside == ["code"] and data.startswith("{python} ")):
            self.prose.append(data)


class Site:
    """A rendered site. Links to the `omitted` notebooks, which were not rendered, are not followed."""

    def __init__(self, folder: Path, omitted: Iterable[str] = ()):
        self.folder = folder
        self.omitted = {(folder / name).resolve() for page in omitted for name in (page, _nbpath2html(Path(page)))}

    @cached_property
    def pages(self) -> dict[Path, Page]:
        """Its pages, by their files."""
        return {path.resolve(): Page(path) for path in sorted(self.folder.rglob("*.html"))}

    def dead(self) -> list[str]:
        """Links and pictures that lead nowhere."""
        wrong = []
        for path, page in self.pages.items():
            for target in dict.fromkeys(page.targets):
                if re.match(r"[a-z][a-z0-9+.-]*:|//", target):
                    continue
                file, anchor = urldefrag(unquote(target))
                to = (path.parent / file).resolve() if file else path
                to = to / "index.html" if to.is_dir() else to
                if not to.is_file() and to not in self.omitted:
                    wrong.append(f"{path.name}: {target} does not exist")
                elif anchor and to in self.pages and anchor not in self.pages[to].anchors:
                    wrong.append(f"{path.name}: {target} has no such place")
        return wrong

    def unreachable(self) -> set[Path]:
        """Pages that no chain of links from the front page leads to."""
        unseen, queue = set(self.pages), [(self.folder / "index.html").resolve()]
        for path in queue:
            if path in unseen:
                unseen.remove(path)
                files = {urldefrag(unquote(target)).url for target in self.pages[path].targets}
                queue += [(path.parent / file).resolve() for file in files if file.endswith(".html")]
        return unseen

    def from_elsewhere(self) -> set[str]:
        """Scripts, styles, fonts and pictures that come from other servers."""
        loads = {address for page in self.pages.values() for address in page.loads if ELSEWHERE.match(address)}
        return loads.union(*(IN_STYLES.findall(path.read_text()) for path in self.folder.rglob("*.css")))

    def raw(self) -> list[str]:
        """Markers that a reader sees."""
        found = ((path, MARKERS.search("".join(page.prose))) for path, page in self.pages.items())
        return [f"{path.name}: {marker[0]!r}" for path, marker in found if marker and path.name != EXPLAINS_MARKERS]

    def problems(self) -> list[str]:
        """The findings of all checks."""
        unreachable = [f"no link leads to {path}" for path in self.unreachable()]
        external = [f"{address} is loaded from another server" for address in self.from_elsewhere()]
        return [*self.dead(), *unreachable, *self.raw(), *external]


if __name__ == "__main__":
    site = Site(Path(__file__).resolve().parent.parent / "_docs")
    print(f"checking {len(site.pages)} pages")
    sys.exit("\n".join(site.problems() if site.pages else ["there is no site; run make docs"]) or 0)
