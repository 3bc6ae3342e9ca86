"""Writes indented JSON quickly, also for the reports of thousands of nodes."""

from __future__ import annotations

import json

_LARGE = 100_000
"""Below this many characters, importing msgspec costs more than it saves."""


def indented_json(document: object) -> str:
    """Return `json.dumps(document, indent=1)`. That call is five times slower than one without `indent`."""
    compact = json.dumps(document)
    if len(compact) < _LARGE:
        return json.dumps(document, indent=1)
    import msgspec

    try:
        return msgspec.json.format(compact, indent=1)
    except msgspec.DecodeError:  # NaN, or a file name that is not UTF-8
        return json.dumps(document, indent=1)
