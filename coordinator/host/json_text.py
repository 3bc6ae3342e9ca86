"""Reads and indents JSON quickly, also for the reports of thousands of nodes."""

from __future__ import annotations

import json
from typing import Any

_LARGE = 100_000
"""Below this many characters, importing msgspec costs more than it saves."""


def indented_json(document: object) -> str:
    """Return `json.dumps(document, indent=1)`, but faster: `indent` makes that call five times slower."""
    compact = json.dumps(document)
    if len(compact) < _LARGE:
        return json.dumps(document, indent=1)
    import msgspec

    try:
        return msgspec.json.format(compact, indent=1)
    except msgspec.DecodeError:  # NaN, or a file name that is not UTF-8
        return json.dumps(document, indent=1)


def parse_json(text: str) -> Any:
    """Return `json.loads(text)` in half the time, for a process that has imported msgspec anyway."""
    import msgspec

    try:
        return msgspec.json.decode(text)
    except msgspec.DecodeError:  # NaN, or a file name that is not UTF-8
        return json.loads(text)
