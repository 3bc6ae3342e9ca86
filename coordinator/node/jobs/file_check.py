"""Answer whether a tree of a snapshot fits this node's files. Nothing is changed."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import restart_time
from cw_snapshot.coordinator.protocol.messages.restore import FileCheckAnswer, FileCheckQuestion
from cw_snapshot.coordinator.records.jobs.local import tree_store
from cw_snapshot.coordinator.records.jobs.standbys import builds_registry
from cw_snapshot.snapshot.containers.namespaces import root_of
from cw_snapshot.snapshot.files.access.access_modes import given_streams_in_metadata
from cw_snapshot.snapshot.files.access.owner import OwnerAccess
from cw_snapshot.snapshot.files.changes.report import RestartSetting
from cw_snapshot.snapshot.files.changes.rule import FileChange, JobGap, no_changes
from cw_snapshot.snapshot.files.later.entries import STOPPED_KEY
from cw_snapshot.snapshot.files.libraries.restore import LibraryCopies
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.snapshot.files.temporary.locations import environment_of
from cw_snapshot.snapshot.images.metadata.privileges import owner_of
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT
from cw_snapshot.snapshot.restore.restored_files import RestoredFiles
from cw_snapshot.snapshot.runtimes import lookup
from cw_snapshot.snapshot.tree_metadata import as_tree_metadata

_MOST_LINES = 16


def answer(_node: str, settings: Settings, question: FileCheckQuestion) -> FileCheckAnswer:
    """Return why a restore would refuse this node's files; `refused` is empty if it would not.

    `question["files"]` lists the `FilePolicy` values to try in turn. If none fits, the reasons are those of
    the last one.
    """
    # The question's metadata comes without processes and sockets. Only the root process's uid is needed.
    metadata = as_tree_metadata(
        {**question["metadata"], "processes": [{"uid": question["uid"]}], "sockets": []}
    )
    store = tree_store(settings.state_dir, question["tree"])
    root: Root = ROOT
    gap = JobGap(metadata.get(STOPPED_KEY, 0) / 1000)
    if "container" in metadata:
        # Look at the files of the standby with that pid or, if none is named, at those of the running tree.
        pid = question["standby"] or store.running(question["job"]).root_pid
        container = lookup.of_pid(pid)
        if container is None:
            return {"refused": [], "changes": no_changes()}
        root = root_of(pid, container)
        if question["standby"]:
            gap = replace(gap, restarted_at=restart_time.of_container(container.init, environment_of(pid)))
    given_streams = given_streams_in_metadata(metadata, by_pid=False)
    log = question["log"]
    access = OwnerAccess(
        root, owner_of(metadata, question["user"]), given_streams, Path(log), trust=question["trust"]
    )
    copies = LibraryCopies(store.folder(question["job"]))
    setting = RestartSetting(gap)
    files = RestoredFiles(metadata, access, builds_registry(settings.state_dir), copies, setting)
    refused: list[str] = []
    for policy in question["files"]:
        refused = files.lasting_refusals(FilePolicy(policy), log)
        if not refused:
            break
    changes = files.changes()
    # The restore would try no older snapshot after these. As the job's own, no other job excuses them.
    for decision in files.decisions:
        if decision.rules_out_older:
            path = decision.record.path
            changes["changes"].append(
                FileChange(path=path, what=decision.why, folder=path, inode=-1, in_queue=False)
            )
            changes["places"].append(path)
    return {"refused": refused[:_MOST_LINES], "changes": changes}
