"""Collects what one tree tells the coordinator about its files, for :mod:`.rule`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from posixpath import dirname
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.files.access.owner import OwnerAccess
from cw_snapshot.snapshot.files.changes import footprint, volumes
from cw_snapshot.snapshot.files.changes.comparison import FootprintComparison
from cw_snapshot.snapshot.files.changes.harmless import HarmlessFiles
from cw_snapshot.snapshot.files.changes.rule import FileChange, JobGap, TreeFileChanges, no_changes
from cw_snapshot.snapshot.files.descriptors import needs
from cw_snapshot.snapshot.files.later.entries import STOPPED_KEY
from cw_snapshot.snapshot.files.libraries import small_inputs
from cw_snapshot.snapshot.files.records import is_within
from cw_snapshot.snapshot.files.restore.rules import FileAction, FileDecision
from cw_snapshot.snapshot.files.temporary.locations import SHARED_MEMORY

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import FootprintJson, TreeMetadata

MOST_CHANGES = 16_384
"""Beyond so many, a tree reports one change for each folder. It stands for the others."""


@dataclass(frozen=True, slots=True)
class RestartSetting:
    """What only the caller of a restore knows."""

    gap: JobGap
    nodes: Sequence[str] = ()
    """The job's new nodes, as for `listing.without_nodes`."""
    logs: Sequence[str] = ()
    """The files to which a scheduler writes the job's output, as for `harmless.is_listed`."""
    ours: Sequence[str] = ()
    """Our own folders, such as the repository. One may lie in a temporary folder of the job."""
    is_occupied: bool = False
    """Whether this is only a plan, beside processes that will be killed first and may use anything."""
    replaces_servers: bool = False
    """Whether the job's servers have run afresh since its restart, and so written its temporary files."""


def tree_changes(
    metadata: TreeMetadata,
    access: OwnerAccess,
    setting: RestartSetting,
    decisions: Sequence[FileDecision],
    supplied: Collection[str],
    is_on_new_volume: Callable[[str], bool],
) -> TreeFileChanges:
    """Compare a tree's folders with its footprint. Nothing is changed.

    :param decisions: what the restore would do about the tree's open files, folders and temporary files.
    :param supplied: further files that it would write, on a pod's volumes.
    :param is_on_new_volume: says whether a path is where it writes all the files that the job had written.
    """
    recorded = metadata.get(footprint.KEY)
    harmless = footprint.harmless_files(recorded)
    report = no_changes()
    report["put_back"] = _put_back(decisions, harmless)
    if recorded is None:
        return report

    # The caller's time is an estimate of the pause's end. The job's first writes may have earlier times.
    gap = replace(setting.gap, snapshot_at=metadata.get(STOPPED_KEY, 0) / 1000 or setting.gap.snapshot_at)
    comparison = FootprintComparison(
        recorded, access.root, gap, setting.nodes, setting.logs, is_on_new_volume
    )
    held = {decision.record.path for decision in decisions if decision.record.id}
    compared = _compared(decisions)
    recreated = {decision.record.path for decision in decisions if decision.creates}
    # `compared` leaves out open shared memory, which has its own decisions too.
    in_memory = {path for path in held if is_within(path, SHARED_MEMORY)}
    libraries = _old_libraries(metadata, decisions)
    changes: list[FileChange] = [
        {**change, "in_queue": change["in_queue"] and change["path"] not in held}
        for change in access.call(comparison.run)
        if not any(change["path"] in paths for paths in (compared, recreated, in_memory, supplied, libraries))
        and not any(is_within(change["path"], folder) for folder in setting.ours)
    ]
    locks = (lock.path for lock in needs.from_metadata(metadata).locks if lock.write)
    return {
        **report,
        "changes": _limited(changes),
        "handled": compared | _stored_closed(decisions),
        "places": [*recorded["places"], *recorded["perhaps"], *_shared_tops(recorded)],
        "named": recorded["named"],
        "lock": next((path for path in locks if not harmless.has_file(path)), ""),
        "volumes": access.call(lambda: volumes.identities(access.root)),
    }


def _put_back(decisions: Sequence[FileDecision], harmless: HarmlessFiles) -> list[str]:
    return [
        decision.record.path
        for decision in decisions
        if decision.act in (FileAction.REWIND, FileAction.REWRITE)
        and not (decision.is_log or decision.record.volatile or harmless.has_file(decision.record.path))
    ]


def _compared(decisions: Sequence[FileDecision]) -> dict[str, int]:
    """Return the inode of each open file that will be as the job had it. Libraries and shared memory are in
    no footprint, and would only lengthen the report.
    """
    return {
        decision.record.path: decision.inode
        for decision in decisions
        if decision.record.id
        and (decision.record.writable or decision.act is FileAction.USE)
        and not (decision.record.build_id or decision.record.path.startswith("/dev/"))
    }


def _old_libraries(metadata: TreeMetadata, decisions: Sequence[FileDecision]) -> set[str]:
    """Return the loaded libraries of which the job gets the snapshot's copy. Like source code, they may have
    been built again. A small input is not excused by its copy: the job may have rewritten that itself.
    """
    copied = {decision.record.path for decision in decisions if decision.act is FileAction.OLD_COPY}
    return copied.difference(metadata.get(small_inputs.KEY, ()))


def _stored_closed(decisions: Sequence[FileDecision]) -> dict[str, int]:
    """Return the closed temporary files that the restore writes. Another tree may mention them too."""
    return {
        decision.record.path: decision.inode
        for decision in decisions
        if decision.creates and not decision.record.id and decision.record.carried
    }


def _shared_tops(recorded: FootprintJson) -> list[str]:
    """Return /tmp and the like. That another job has a file open there excuses no change."""
    folders = recorded["mentions"]["folders"] if "mentions" in recorded else []
    return [path for path in folders if dirname(path) not in folders]


def _limited(changes: list[FileChange]) -> list[FileChange]:
    rest = Counter((change["folder"], change["in_queue"]) for change in changes[MOST_CHANGES:])
    return changes[:MOST_CHANGES] + [
        {
            "path": f"{folder}/*",
            "what": f"{count} more changes",
            "folder": folder,
            "inode": 0,
            "in_queue": queued,
        }
        for (folder, queued), count in rest.items()
    ]
