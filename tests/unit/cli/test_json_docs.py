"""Every document that a command prints is described."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]


def test_every_schema_is_in_the_docs() -> None:
    sources = "\n".join(path.read_text() for path in (ROOT / "src/cw_snapshot/cli").glob("*.py"))
    names = set(re.findall(r'emit\(\s*"([a-z-]+)"', sources)) | {"restore"}
    documented = (ROOT / "docs/reference/json.md").read_text()
    described = set(re.findall(r"`([a-z-]+)`", documented))
    for heading in re.findall(r"^## (.*)$", documented, re.MULTILINE):
        described |= set(re.split(r",? ", heading))
        described |= {command.replace(" ", "-") for command in heading.split(", ")}
    assert len(names) > 20
    assert not names - described
