"""Reading the files that an operator names, within the limits of docs/reference/limits.md.

A wrong path may lead to a checkpoint or to /dev/zero. Each caller reports the errors as its own.
"""

from __future__ import annotations

import errno
import json
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

DEEPEST = 32
"""Levels of lists and mappings, in YAML and in JSON."""
TOO_DEEP = f"has more than {DEEPEST} levels, the limit on nesting"
MOST_LISTED = 50
"""Mistakes in one message."""


@dataclass(frozen=True, slots=True)
class InputFile:
    """A kind of file."""

    name: str
    largest: int
    """Bytes; whole KiB."""

    def read(self, path: Path) -> bytes:
        """:raises OSError: it can't be read, or is too large."""
        with path.open("rb") as file:
            return self.checked(file.read(self.largest + 1))

    def checked(self, data: bytes) -> bytes:
        """:raises OSError: it is too large."""
        if len(data) > self.largest:
            size = f"{self.largest >> 10} KiB" if self.largest % (1 << 20) else f"{self.largest >> 20} MiB"
            raise OSError(errno.EFBIG, f"is larger than {size}, the limit on the size of {self.name}")
        return data


SETTINGS = InputFile("a settings file", 1 << 20)
POLICY = InputFile("a policy file", 1 << 20)
CLUSTER = InputFile("a cluster file", 4 << 20)
KEY = InputFile("a key, passphrase or certificate file", 1 << 20)
GOODPUT = InputFile("a file of goodput inputs", 16 << 10)


def read_cluster_file(path: Path) -> Any:
    """The JSON value in a cluster file.

    :raises OSError: it can't be read, or is too large.
    :raises ValueError: it is not JSON, or too deep.
    """
    try:
        document = json.loads(CLUSTER.read(path))
    except RecursionError:
        raise ValueError(TOO_DEEP) from None
    level = [document]
    for _ in range(DEEPEST):
        level = [inner for value in level for inner in _inside(value)]
    if any(isinstance(value, dict | list) for value in level):
        raise ValueError(TOO_DEEP)
    return document


def _inside(value: object) -> Iterable[Any]:
    return value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()


def first_mistakes(mistakes: Iterable[str]) -> list[str]:
    """As many as anybody reads. The others are not even worked out, if `mistakes` is lazy."""
    found = list(islice(mistakes, MOST_LISTED + 1))
    return found if len(found) <= MOST_LISTED else [*found[:MOST_LISTED], "and more"]
