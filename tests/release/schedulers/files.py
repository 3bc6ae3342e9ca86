"""Reads and writes the golden files of both schedulers."""

from __future__ import annotations

import json
import os
import shutil
import socket
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.read.metadata import load_metadata
from tests.support.release.documents import leaves
from tests.support.storage.doubles import pour

PROJECT = Path(__file__).parents[3]
PROGRAM = PROJECT / "tests/root/golden/count"
"""The jobs' program. Its snapshot has a few kilobytes."""
_EARLIEST_TIME = 1e9
"""Every number above this in a record is a time, in seconds since 1970."""


def read(folder: Path, name: str) -> Any:
    return json.loads((folder / f"{name}.json").read_text())


def write(folder: Path, name: str, document: dict[str, Any] | list[Any]) -> None:
    """Write JSON with one line for each entry of the top level, which keeps the files short."""
    if isinstance(document, dict):
        lines = [f"{json.dumps(key)}: {json.dumps(value)}" for key, value in document.items()]
        text = "{\n" + ",\n".join(lines) + "\n}\n"
    else:
        text = "[\n" + ",\n".join(map(json.dumps, document)) + "\n]\n"
    _assert_anonymous(text.encode())
    (folder / f"{name}.json").write_text(text)


def keep_repository(repository: Path, folder: Path) -> None:
    assert_snapshots_anonymous(Repository.open(shutil.copytree(repository, folder / "repository")))


def assert_snapshots_anonymous(repository: Repository) -> None:
    for ref in repository.list_snapshots():
        for tree in repository.read_commit(ref).nodes:
            _assert_anonymous(json.dumps(load_metadata(repository, tree.ref)).encode())
            for stream in pour(repository, tree.ref).values():
                _assert_anonymous(b"".join(stream.pages.values()))


def _assert_anonymous(content: bytes) -> None:
    host = socket.gethostname()
    for name in (str(PROJECT), f'"{host}"', f"={host}\0"):
        at = content.find(os.fsencode(name))
        assert at < 0, f"a golden file would name this machine: {content[max(0, at - 80) : at + 80]!r}"


def times_in(document: Any) -> list[float]:
    return [value for _, value in leaves(document) if _is_time(value)]


def _is_time(value: Any) -> bool:
    return isinstance(value, int | float) and value > _EARLIEST_TIME


def distinct(states: Iterable[tuple[str, Any]]) -> Iterator[tuple[str, Any]]:
    """Leave out the states that differ from an earlier one only in their times, such as heartbeats."""
    seen = []
    for key, document in states:
        timeless = (key, {path: "set" if _is_time(value) else value for path, value in leaves(document)})
        if timeless not in seen:
            seen.append(timeless)
            yield key, document


def changes(before: Any, after: Any) -> dict[str, Any]:
    """Return the values that are new in a document, by their paths."""
    return dict(sorted(set(leaves(after)) - set(leaves(before)), key=str))
