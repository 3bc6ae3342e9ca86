"""The guides stay short enough to be read, and the manual is about today's product."""

import re
from pathlib import Path

PROJECT = Path(__file__).parents[3]
GUIDES = PROJECT / "docs/guides"
WORDS = {page.name: len(page.read_text().split()) for page in GUIDES.glob("*.md")}


def test_no_guide_is_long():
    assert WORDS
    assert {name: count for name, count in WORDS.items() if count > 1500} == {}


def test_all_guides_together_are_short():
    assert sum(WORDS.values()) <= 22_000


def test_the_hand_written_pages_together_are_short():
    pages = [PROJECT / name for name in ("README.md", "CONTRIBUTING.md", "CHANGELOG.md")]
    texts = [page.read_text() for page in (*pages, *(PROJECT / "docs").rglob("*.md"))]
    assert sum(len(text.split()) for text in texts if not text.startswith("<!-- Generated")) <= 110_000


def test_only_the_pages_on_upgrades_name_older_releases():
    releases = [folder.name for folder in (PROJECT / "tests/release/golden").iterdir() if folder.is_dir()]
    phrase = r"(older|earlier|previous)\s+(release|agent|command|coordinator|hook)"
    mention = re.compile("|".join([phrase, *releases]), re.IGNORECASE)
    pages = [PROJECT / "README.md", *(PROJECT / "docs").rglob("*.md")]
    naming = {page.name for page in pages if mention.search(page.read_text())}
    # An error that an older release causes must say so.
    assert naming - {"errors.md"} == {"upgrading.md", "releases.md"}
