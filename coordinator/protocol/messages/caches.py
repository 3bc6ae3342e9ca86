"""The JSON forms of `CacheLocations` and `CachePin`, which explain the fields."""

from __future__ import annotations

from typing import TypedDict


class CacheLocationsJson(TypedDict):
    job: str
    peers: dict[str, tuple[str, int, str]]
    objects: dict[str, tuple[int, list[str]]]
    small: dict[str, str]
    whole: bool
    listings: list[str]


class CachePinJson(TypedDict):
    schema: str
    pin: dict[str, object]
    """The fields of a `CachePin`, which depend on `schema`."""
    checksum: str
