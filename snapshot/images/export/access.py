"""Generating the lines of an export's `restore.sh` that check whether the job's owner may open and create the
job's files.

criu opens them as root, so the script checks their paths before it starts criu. :mod:`..files.access.owner`
has the same check for our own restore, and explains its exceptions.
"""

from __future__ import annotations

import os
import shlex
import stat
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from cw_snapshot.snapshot.files.access import access_modes
from cw_snapshot.snapshot.files.records import OLD_COPY, FileRecord
from cw_snapshot.snapshot.files.take.required_paths import RequiredPath

_TESTS = {os.R_OK: "-r", os.W_OK: "-w", os.X_OK: "-x"}
_PATHS_A_LINE = 256


def lines(
    metadata: Mapping[str, Any], files: Sequence[FileRecord], places: Sequence[RequiredPath], owner: int
) -> Iterator[str]:
    """Yield the lines of an export's `restore.sh` that check whether the job's owner may open (`may`) and
    create (`may_make`) the job's files; none if root owns the job.
    """
    if not owner:
        return
    # An older snapshot names no log; it is the root's output.
    given = {*metadata.get(access_modes.GIVEN, metadata["stdio"].values())}
    ours = {r.path for r in files if r.is_own_binary or OLD_COPY.match(r.path)}
    opens = _access_needed(metadata, files)
    ours |= {p.path for p in places if opens.get(p.path) == os.X_OK and not (p.uid or p.mode & 0o011)}
    for bit, test in _TESTS.items():
        paths = [path for path, bits in opens.items() if bits & bit and path not in given | ours]
        for at in range(0, len(paths), _PATHS_A_LINE):
            yield shlex.join(["may", str(owner), test, *paths[at : at + _PATHS_A_LINE]])
    above = {str(folder) for path in given | ours for folder in Path(path).parents}
    for path in sorted(_to_create(files, places) - given - ours - above):
        yield shlex.join(["may_make", str(owner), path])


def _access_needed(metadata: Mapping[str, Any], files: Sequence[FileRecord]) -> dict[str, int]:
    """Return the bits of access(2) that the job needs, by path."""
    opens = dict(metadata.get(access_modes.KEY, {}))
    for record in files:
        only_runs = record.build_id and record.mode & (stat.S_IROTH | stat.S_IXOTH) == stat.S_IXOTH
        opens[record.path] = opens.get(record.path, 0) | (
            os.X_OK if only_runs else access_modes.of_record(record)
        )
    return opens


def _to_create(files: Sequence[FileRecord], places: Sequence[RequiredPath]) -> set[str]:
    """Return the paths that the script creates if they are missing."""
    paths = [place.path for place in places if place.volatile and place.made]
    paths += [record.path for record in files if record.carried or (record.writable and record.append)]
    return set(paths)
