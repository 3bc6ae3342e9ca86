"""Each yes in the table of what works for which job names a test, and that test exists."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/reference/job-kinds.md").read_text()
TESTS = dict(re.findall(r"^\| (\d+) \| `(\S+)` \|$", PAGE, re.MULTILINE))


def test_each_yes_names_a_test() -> None:
    cells = re.findall(r"\| (yes[^|]*)", PAGE)
    assert cells
    assert [cell for cell in cells if not re.search(r"\[\d+\]", cell)] == []
    assert set(re.findall(r"\[(\d+)\]", PAGE)) == set(TESTS)


def test_each_named_test_exists() -> None:
    for path, _, name in (test.partition("::") for test in TESTS.values()):
        assert f"\ndef {name}(" in (ROOT / path).read_text(), (path, name)
