"""Gives a job in a container its own copies of the small inputs that have changed on a volume.

A container can't reach the state directory. So the copies go into its own /dev/shm or /tmp, which later
snapshots store anyway.
"""

from __future__ import annotations

import secrets
import stat
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.files.access.owner import OwnerAccess
from cw_snapshot.snapshot.files.container import areas
from cw_snapshot.snapshot.files.libraries import small_inputs
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.restore.comparison import inspect_file
from cw_snapshot.snapshot.files.restore.file_changes import WriteStoredFile, create
from cw_snapshot.snapshot.files.restore.rules import FileAction, FileDecision
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.runtimes.injected_files import is_runtime_mount

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata


class ContainerInputCopies:
    """The copies of one restore. Call the methods in the order they are defined."""

    def __init__(self, metadata: TreeMetadata, root: ContainerRoot, access: OwnerAccess) -> None:
        streams = metadata.get(small_inputs.KEY, {})
        # By id, because the path of a ConfigMap's file differs in each pod.
        self._streams = {
            file["id"]: streams[file["path"]] for file in metadata["files"] if file["path"] in streams
        }
        self._began = metadata.get("began", 0)
        self._root = root
        self._access = access

    def _folder(self) -> str:
        """Return the container's folder for the copies; "" if it has none that a snapshot would store."""
        if self._root.task_began_ns:  # a take copies the open files in there
            return "/tmp"
        writable_areas = areas.of_container(self._root)
        for folder in ("/dev/shm", "/tmp"):
            if writable_areas.is_stored(folder):
                return folder
        return ""

    def substitute(self, decisions: Iterable[FileDecision]) -> list[FileDecision]:
        """Return the decisions, with a copy wherever that avoids a refusal. No file is changed."""

        def amended(decision: FileDecision) -> FileDecision:
            record = decision.record
            if decision.act is not FileAction.REFUSE or record.id not in self._streams:
                return decision
            current = inspect_file(record, self._root)
            # Even for a script, a missing folder is a volume that the container lacks, unless it was only
            # made for a mount of the runtime's.
            lacks_volume = current.folder_gone and not is_runtime_mount(record.path)
            copy_suffices = not lacks_volume and small_inputs.copy_will_do(record, current, self._began)
            return (
                replace(decision, act=FileAction.OLD_COPY) if copy_suffices and self._folder() else decision
            )

        return list(map(amended, decisions))

    def write(
        self, decisions: Sequence[FileDecision], write_stored: WriteStoredFile
    ) -> dict[int, FileRecord]:
        """Make the copies, and return their records by criu's file id."""
        copies = {}
        who = self._access.who
        for decision in decisions:
            if decision.act is not FileAction.OLD_COPY:
                continue
            record = decision.record
            path = f"{self._folder()}/.cw-input-{secrets.token_hex(8)}"
            read_and_execute_bits = record.mode & 0o555
            mode = stat.S_IFREG | stat.S_IRUSR | read_and_execute_bits
            copy = replace(record, path=path, mode=mode, carried=self._streams[record.id])
            if who:
                copy = replace(copy, uid=who.uid, gid=who.gid)
            self._access.call(partial(create, self._root, Path(path), copy, partial(write_stored, copy)))
            copies[record.id] = copy
        return copies
