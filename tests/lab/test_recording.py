"""README's picture of a healing job shows what the commands print today."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from xml.etree import ElementTree

import pytest

pytestmark = [pytest.mark.lab, pytest.mark.root, pytest.mark.slow]

PROJECT = Path(__file__).parents[2]


def lines(picture: Path) -> list[str]:
    """Return the picture's lines, without the dates and durations, which differ from run to run."""
    found = []
    for text in ElementTree.parse(picture).findall("{*}text"):  # noqa: S314 - our own file
        line = re.sub(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d", "DATE", "".join(text.itertext()))
        found.append(" ".join(re.sub(r"\b[\d.]+ (?:ms|s|min)\b", "TIME", line).split()))
    return found


def test_a_new_recording_has_the_lines_of_the_picture(tmp_path: Path) -> None:
    recorded = tmp_path / "healing.svg"
    subprocess.run([PROJECT / "scripts/record-healing", recorded], check=True)
    assert lines(recorded)[-1] == "the losses are identical"
    assert lines(recorded) == lines(PROJECT / "docs/images/healing.svg"), "run scripts/record-healing"
