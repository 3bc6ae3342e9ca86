"""The requests that a cloud's client sends, and the connections that it sends them on."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

import requests
from requests.adapters import HTTPAdapter

from cw_snapshot.storage.backends.backend import StoredObject
from cw_snapshot.storage.pages import Bytes

CONNECT_SECONDS = 5
IDLE_SECONDS = 60
"""How long a server may send or accept nothing. Uploads get it for connecting too, since urllib3 sends a body
under that timeout.
"""
_CONNECTIONS = 1024
"""As many idle connections are kept as the settings `uploads` and `threads` allow requests."""


class CloudClient(Protocol):
    """Single requests to a bucket. Thread-safe. A failure raises a `StoreError`, and is not retried."""

    def upload(self, key: str, data: Bytes, *, replace: bool) -> bool:
        """Store an object with a checksum. Return False if it exists and must not be replaced."""

    def download(self, key: str, offset: int, length: int | None) -> bytes | None:
        """Return what an object has of a range; None if it is missing, or has nothing at `offset`."""

    def size(self, key: str) -> int | None:
        """Return an object's size, or None if it is missing."""

    def page(self, prefix: str, token: str | None) -> tuple[list[StoredObject], str | None]:
        """Return a page of a listing, with whole keys, and the token of the next page if there is any."""

    def delete(self, key: str) -> None:
        """Delete an object, if it exists."""

    def keeps_deleted(self) -> bool:
        """Return whether the bucket's settings keep deleted objects."""


def new_connections() -> requests.Session:
    """Return an empty pool of connections."""
    connections = requests.Session()
    connections.auth = lambda request: request  # or an entry in ~/.netrc would replace our Authorization
    for scheme in ("http://", "https://"):
        connections.mount(scheme, HTTPAdapter(pool_maxsize=_CONNECTIONS))
    return connections


def announces_end(headers: Mapping[str, str]) -> bool:
    """Return whether an answer says where its body ends. If not, it broke off within its headers, which
    Python takes for a success with an empty body. A prune must never believe such a listing.
    """
    return headers.get("Content-Length", "").isdigit() or headers.get("Transfer-Encoding") == "chunked"
