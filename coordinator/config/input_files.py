"""Reading the files that an operator names (settings, policies, the cluster file, keys), within the size and
nesting limits of docs/reference/limits.md.

The limits exist because a mistyped path may lead to a huge model checkpoint or to /dev/zero. Each caller
turns the exceptions into its own error for the user.
"""

from __future__ import annotations

import errno
import json
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

MAX_DEPTH = 32
"""The maximum nesting of lists and mappings, in YAML and in JSON."""
TOO_DEEP = f"has more than {MAX_DEPTH} levels, the limit on nesting"
MAX_LISTED_ERRORS = 50
"""The maximum number of errors that one message lists."""


@dataclass(frozen=True, slots=True)
class InputFileKind:
    """A kind of input file, with its name for messages and its size limit."""

    name: str
    largest: int
    """The size limit in bytes; a multiple of 1 KiB."""

    def read(self, path: Path) -> bytes:
        """Return the content of an input file, such as a policy file, if it is within the size limit for its
        kind.

        :raises OSError: the file can't be read, or is too large.
        """
        with path.open("rb") as file:
            return self.check_size(file.read(self.largest + 1))

    def check_size(self, data: bytes) -> bytes:
        """Return `data` if it is within the size limit.

        :raises OSError: it is too large.
        """
        if len(data) > self.largest:
            is_whole_mib = self.largest % (1 << 20) == 0
            size = f"{self.largest >> 20} MiB" if is_whole_mib else f"{self.largest >> 10} KiB"
            raise OSError(errno.EFBIG, f"is larger than {size}, the limit on the size of {self.name}")
        return data


SETTINGS = InputFileKind("a settings file", 1 << 20)
POLICY = InputFileKind("a policy file", 1 << 20)
CLUSTER = InputFileKind("a cluster file", 4 << 20)
KEY = InputFileKind("a key, passphrase or certificate file", 1 << 20)
GOODPUT = InputFileKind("a file of goodput inputs", 16 << 10)


def read_cluster_file(source: Path | bytes, mapping: Callable[[list[tuple[str, Any]]], Any] = dict) -> Any:
    """Return the JSON value in a cluster file, given its path or its content. cluster_file.py interprets it.

    :param mapping: builds each JSON object from its keys and values.
    :raises OSError: it can't be read, or is too large.
    :raises ValueError: it is not JSON, or too deep.
    """
    try:
        data = CLUSTER.read(source) if isinstance(source, Path) else CLUSTER.check_size(source)
        document = json.loads(data, object_pairs_hook=mapping)
    except RecursionError:
        raise ValueError(TOO_DEEP) from None
    # Go down level by level. A list or object that is left at the end is nested too deeply.
    level = [document]
    for _ in range(MAX_DEPTH):
        level = [inner for value in level for inner in _children(value)]
    if any(isinstance(value, dict | list) for value in level):
        raise ValueError(TOO_DEEP)
    return document


def _children(value: object) -> Iterable[Any]:
    if isinstance(value, dict):
        return value.values()
    if isinstance(value, list):
        return value
    return ()


def first_errors(mistakes: Iterable[str]) -> list[str]:
    """Shorten the errors found in an input file to the first `MAX_LISTED_ERRORS`, followed by "and more" if
    there are more. The rest of a lazy iterable is never computed.
    """
    errors = list(islice(mistakes, MAX_LISTED_ERRORS + 1))
    return errors if len(errors) <= MAX_LISTED_ERRORS else [*errors[:MAX_LISTED_ERRORS], "and more"]
