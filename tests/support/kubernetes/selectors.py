"""Selectors of lists, for the stand-ins of the API server."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def meets(terms: str, values: Mapping[str, Any]) -> bool:
    """Return whether labels or fields meet a selector of `KEY`, `!KEY`, `KEY=VALUE` and `KEY!=VALUE`."""
    for term in filter(None, terms.split(",")):
        key, equals, wanted = term.partition("=")
        is_negated = "!" in key
        value = values.get(key.strip("!"))
        if (value == wanted if equals else value is not None) == is_negated:
            return False
    return True
