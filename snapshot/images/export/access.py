"""Generating the lines of an export's `restore.sh` that check whether the job's owner may open and create the
job's files.

criu opens them as root, so the script checks their paths before it starts criu. :mod:`..files.access.owner`
has the same check for our own restore, and explains its exceptions.
"""

from __future__ import annotations

import os
import shlex
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.files.access import access_modes
from cw_snapshot.snapshot.files.records import OLD_COPY, FileRecord
from cw_snapshot.snapshot.files.take.required_paths import RequiredPath

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata

_TESTS = {os.R_OK: "-r", os.W_OK: "-w", os.X_OK: "-x"}
_PATHS_A_LINE = 256


def lines(
    metadata: TreeMetadata, files: Sequence[FileRecord], places: Sequence[RequiredPath], owner: int
) -> Iterator[str]:
    """Yield the lines of an export's `restore.sh` that check whether the job's owner may open and
    create the job's files; none if root owns the job.
    """
    if not owner:
        return

    # What root gave to the job is exempt. First its standard streams: an older snapshot does not list them,
    # so those of the root process count.
    exempt = set(metadata.get(access_modes.GIVEN, metadata["stdio"].values()))
    # Then our own binaries, and our copies of libraries.
    exempt |= {record.path for record in files if record.is_own_binary or OLD_COPY.match(record.path)}
    # And a working folder of root's that no other user may enter, since it grants nothing.
    opens = _access_needed(metadata, files)
    for place in places:
        only_root_may_enter = place.uid == 0 and not place.mode & (stat.S_IXGRP | stat.S_IXOTH)
        if opens.get(place.path) == os.X_OK and only_root_may_enter:
            exempt.add(place.path)

    for bit, test in _TESTS.items():
        paths = [path for path, bits in opens.items() if bits & bit and path not in exempt]
        for start in range(0, len(paths), _PATHS_A_LINE):
            yield shlex.join(["require_access", str(owner), test, *paths[start : start + _PATHS_A_LINE]])

    above_exempt = {str(folder) for path in exempt for folder in Path(path).parents}
    for path in sorted(_to_create(files, places) - exempt - above_exempt):
        yield shlex.join(["require_creatable", str(owner), path])


def _access_needed(metadata: TreeMetadata, files: Sequence[FileRecord]) -> dict[str, int]:
    """Return the bits of access(2) that the job needs, by path."""
    opens = dict(metadata.get(access_modes.KEY, {}))
    for record in files:
        is_execute_only = record.build_id and record.mode & (stat.S_IROTH | stat.S_IXOTH) == stat.S_IXOTH
        bits = os.X_OK if is_execute_only else access_modes.of_record(record)
        opens[record.path] = opens.get(record.path, 0) | bits
    return opens


def _to_create(files: Sequence[FileRecord], places: Sequence[RequiredPath]) -> set[str]:
    """Return the paths that the script creates if they are missing."""
    paths = [place.path for place in places if place.volatile and place.made]
    for record in files:
        is_appended_to = record.writable and record.append
        if record.carried or is_appended_to:
            paths.append(record.path)
    return set(paths)
