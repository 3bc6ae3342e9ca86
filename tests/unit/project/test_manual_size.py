"""The guides stay short enough to be read, and the manual is about today's product."""

import re
from pathlib import Path

PROJECT = Path(__file__).parents[3]
GUIDES = PROJECT / "docs/guides"
WORDS = {page.name: len(page.read_text().split()) for page in GUIDES.glob("*.md")}


def test_no_guide_is_long():
    assert WORDS
    assert {name: count for name, count in WORDS.items() if count > 1500} == {}


def test_only_the_page_on_upgrades_names_older_releases():
    releases = [folder.name for folder in (PROJECT / "tests/release/golden").iterdir() if folder.is_dir()]
    phrase = r"(older|earlier|previous)\s+(release|agent|command|coordinator|hook)"
    mention = re.compile("|".join([phrase, *releases]), re.IGNORECASE)
    pages = [PROJECT / "README.md", *(PROJECT / "docs").rglob("*.md")]
    naming = {page.name for page in pages if mention.search(page.read_text())}
    # An error that an old snapshot or job causes must say so.
    assert naming - {"errors.md"} == {"upgrading.md"}
