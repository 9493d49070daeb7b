"""Sections and figures of Results, shown in another notebook."""

import base64
import re
from itertools import takewhile
from pathlib import Path

__all__ = ["section_of", "show_section", "show_again"]


def section_of(
    page: str,  # Markdown
    title: str,  # of the heading, without its marks
) -> str:  # what stands below that heading, up to the next that is no deeper; empty if it is not there
    "A part of a page."
    parts = re.split(r"^(##+) (.*)\n", page, flags=re.MULTILINE)  # text, then marks, title and text of each heading
    headings = list(zip(parts[1::3], parts[2::3], parts[3::3]))
    at = next((k for k, (_, name, _) in enumerate(headings) if name == title), len(headings))
    below = takewhile(lambda h: len(h[0]) > len(headings[at][0]), headings[at + 1 :])
    return "".join(
        [text for *_, text in headings[at : at + 1]] + [f"{marks} {name}\n{text}" for marks, name, text in below]
    ).strip()


def show_section(
    reports: str | Path,  # folder with results.md and figures/
    title: str,  # of a section of Results
) -> None:
    "Show a section of Results again: its text and tables, and its figures, marked for the page at hand."
    from IPython.display import Markdown, display

    page = (Path(reports) / "results.md").read_text(encoding="utf-8")
    for part in section_of(page, title).split("\n\n"):
        if figure := re.fullmatch(r"!\[(.*)\]\(figures/(.*)\.png\)", part, re.DOTALL):
            show_again(reports, figure[2])
        elif not (
            part.startswith("*") and part.endswith("*") and f"![{part[1:-1]}](" in page
        ):  # a caption: it comes with its figure
            display(Markdown(re.sub(r"^\|.*$", _narrow, part, flags=re.MULTILINE)))


def _narrow(row: re.Match) -> str:
    "A row of a table without the blanks that align its columns: a page that is read on the web has no use for them."
    return re.sub(r":?-{3,}:?", ":--", re.sub(r" {2,}\|", " |", row[0]))


def show_again(
    reports: str | Path,  # folder with results.md and figures/
    name: str,  # of a figure of Results, without ending; nothing is shown if it is not there
) -> None:
    "Show a figure of Results with its caption."
    from IPython.display import publish_display_data

    page = (Path(reports) / "results.md").read_text(encoding="utf-8")
    if found := re.search(rf"!\[([^\n]*)\]\(figures/{re.escape(name)}\.png\)", page):
        picture = (Path(reports) / "figures" / f"{name}.png").read_bytes()
        publish_display_data(
            {"image/png": base64.b64encode(picture).decode(), "text/plain": found[1]},
            metadata={"figure": {"name": name, "caption": found[1]}},
        )
