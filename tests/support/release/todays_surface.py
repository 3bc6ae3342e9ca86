"""What `test_surface.py` shares with other tests."""

from __future__ import annotations

from typing import Any


def facts(part: str, found: Any) -> set[str]:
    if isinstance(found, dict):
        return {f"{part}: {name}: {fact}" for name, inner in found.items() for fact in inner}
    return {f"{part}: {fact}" for fact in found}
