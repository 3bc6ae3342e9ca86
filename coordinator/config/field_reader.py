"""Reads single values of a cluster file, and collects their mistakes instead of stopping at the first."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from cw_snapshot._system.given_path import given_path
from cw_snapshot.coordinator.config.input_files import (
    MAX_LISTED_ERRORS,
)

TLS_KEYS = ("authority", "certificate", "key")
_ADDRESS = re.compile(r"(\[[0-9A-Fa-f:.%]+\]|[^\s:/]+):(\d{1,5})")
VALID_PORTS = range(1, 65536)
_SHOWN_CHARACTERS = 80


@dataclass
class ClusterFieldReader:
    """The mistakes of one cluster file. An error makes the file unusable, and a warning does not.

    A `place` is the path of keys to a value, such as `store.etcd.prefix`.
    """

    path: Path
    errors: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    tls_files: dict[str, Path] = field(default_factory=dict)
    """The valid paths of TLS files, by the key that names each."""

    def check_address(self, place: str, value: object, bad_ports: list[str]) -> bool:
        """Return whether a value is HOST:PORT, and record the mistake if not.

        :param bad_ports: the list, of errors or of warnings, that gets a port which is out of range.
        """
        match = _ADDRESS.fullmatch(value) if isinstance(value, str) else None
        if not match:
            self.errors.append(f"{place}: {quoted(value)} is not HOST:PORT")
            return False
        _, port = match.groups()
        if int(port) not in VALID_PORTS:
            bad_ports.append(f"{place}: the port {port} is not between 1 and 65535")
        return True

    def parse_tls_file(self, mapping: Mapping[str, Any], key_prefix: str, key: str) -> Path:
        if key not in mapping:
            self.errors.append(f"{key_prefix}{key}: is missing; write the path of a PEM file")
            return Path()
        path = self.parse_path(key_prefix + key, mapping[key], self.errors)
        if not path:
            return Path()
        self.tls_files[key_prefix + key] = path
        return path

    def parse_path(self, place: str, value: object, mistakes: list[str]) -> Path | None:
        try:
            text = value if isinstance(value, str) else ""
            if not text or b"\0" in text.encode(errors="surrogateescape"):
                raise ValueError(f"{quoted(value)} is not a path")
            return self.path.parent / given_path(text)
        except ValueError as error:
            mistakes.append(f"{place}: {error}")
            return None

    def unknown_key(self, key_prefix: str, key: str, known: Collection[str]) -> str:
        return f"{key_prefix}{quoted_if_odd(key)}: there is no such key{self.suggestion(key, known)}"

    def suggestion(self, word: object, known: Collection[str]) -> str:
        """Return "; is X meant?" if a known word is similar. The search is slow, so it is skipped for
        mistakes past those that a message lists.
        """
        if not isinstance(word, str) or len(self.errors) + len(self.warnings) > MAX_LISTED_ERRORS:
            return ""
        similar_words = get_close_matches(word[:_SHOWN_CHARACTERS].lower(), known, 1)
        return f"; is {quoted_if_odd(similar_words[0])} meant?" if similar_words else ""


def quoted(value: object) -> str:
    """Quote a value for a message, on one short line."""
    text = repr(value)
    return text if len(text) <= _SHOWN_CHARACTERS else text[:_SHOWN_CHARACTERS] + "…"


def quoted_if_odd(text: str) -> str:
    """Return a key or name for a message, quoted only if it could be misread."""
    plain = 0 < len(text) <= _SHOWN_CHARACTERS and text.isprintable() and " " not in text
    return text if plain else quoted(text)
