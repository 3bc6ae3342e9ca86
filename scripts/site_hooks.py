"""Lets MkDocs build the site from the same files that are read in a checkout. mkdocs.yml names this file.

In a checkout, pages link to files outside docs/, and to anchors as GitHub spells them. MkDocs knows neither.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

PROJECT = Path(__file__).resolve().parents[1]
DOCS = PROJECT / "docs"
_OVERVIEW = "overview.md"
_LINK = re.compile(r"(?<=\]\()[^)\s#:]+(?=[)#])")
"""The path of a relative link, without its anchor."""
_GROUP = re.compile(r"(?m)^- \*\*(.+?):\*\*(.*(?:\n  .*)*)")
"""An item of the lists in docs/README.md: its title, and its links."""


def on_config(config: MkDocsConfig) -> None:
    config.mdx_configs["toc"]["slugify"] = _github_anchor
    sections = {name: pages for section in config.nav for name, pages in section.items()}
    listed = {*_strings_in(config.nav)}
    index = (DOCS / "README.md").read_text()
    for name, heading in (("Guides", "## Guides"), ("Reference", "## Reference")):
        section = index.partition(heading)[2].partition("\n## ")[0]
        for title, links in _GROUP.findall(section):
            pages = [page for page in dict.fromkeys(_LINK.findall(links)) if page not in listed]
            listed.update(pages)
            sections[name].append({title: pages})
    sections["Internals"] += sorted(str(page.relative_to(DOCS)) for page in DOCS.glob("internals/**/*.md"))


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add the files outside docs/ that pages link to. One that is no page is shown as source code."""
    unread = list(DOCS.rglob("*.md"))
    added: set[Path] = set()
    while unread:
        page = unread.pop()
        for link in _LINK.findall(page.read_text()):
            target = _target(page, link)
            if target.is_relative_to(DOCS) or target in added or not target.exists():
                continue
            added.add(target)
            place = _place_in_site(target)
            inclusion = InclusionLevel.INCLUDED if place == _OVERVIEW else InclusionLevel.NOT_IN_NAV
            files.append(File.generated(config, place, content=_as_page(target), inclusion=inclusion))
            if target.suffix == ".md":
                unread.append(target)


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Point the links of a page to where their targets are in the site, and rank the page for the search."""
    place = page.file.src_uri
    if place == _OVERVIEW:
        source = PROJECT / "README.md"
    elif place.startswith("source/"):
        source = PROJECT / place.removeprefix("source/")
    else:
        source = DOCS / place
    if not source.exists():  # source code, which has no links
        # The search would show a whole file as one result, above the pages that explain it.
        page.meta["search"] = {"exclude": True}
        return markdown
    if place.startswith("internals/"):  # an operator who searches needs the guides first
        page.meta["search"] = {"boost": 0.3}

    def relink(link: re.Match[str]) -> str:
        target = _target(source, link[0])
        # A missing target is left for MkDocs to report, unless it only looks like a link inside code.
        return os.path.relpath(_place_in_site(target), Path(place).parent) if target.exists() else link[0]

    return _LINK.sub(relink, markdown)


def _github_anchor(heading: str, separator: str) -> str:
    return re.sub(r"[^\w -]", "", heading).lower().replace(" ", separator)


def _strings_in(nav: object) -> Iterator[str]:
    if isinstance(nav, str):
        yield nav
    elif isinstance(nav, dict | list):
        for entry in nav.values() if isinstance(nav, dict) else nav:
            yield from _strings_in(entry)


def _target(page: Path, link: str) -> Path:
    return Path(os.path.normpath(page.parent / link))


def _place_in_site(path: Path) -> str:
    if path.is_relative_to(DOCS):
        return str(path.relative_to(DOCS))
    if path == PROJECT / "README.md":
        return _OVERVIEW
    return f"source/{path.relative_to(PROJECT)}".removesuffix(".md") + ".md"


def _as_page(path: Path) -> str:
    if path.suffix == ".md":
        return path.read_text()
    text = "\n".join(sorted(os.listdir(path))) if path.is_dir() else path.read_text()
    return f"# {path.relative_to(PROJECT)}\n\n`````{path.suffix.lstrip('.')}\n{text}\n`````\n"
