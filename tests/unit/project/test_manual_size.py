"""The guides stay short enough to be read."""

from pathlib import Path

GUIDES = Path(__file__).parents[3] / "docs/guides"
WORDS = {page.name: len(page.read_text().split()) for page in GUIDES.glob("*.md")}


def test_no_guide_is_long():
    assert WORDS
    assert {name: count for name, count in WORDS.items() if count > 1500} == {}


def test_all_guides_together_are_short():
    assert sum(WORDS.values()) <= 22_000
