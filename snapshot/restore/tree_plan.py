"""The first phase of a restore: whether a tree can be restored here, and what that would do to its files.

Nothing is changed. tree_restore.py has the other phases.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.criu.binary import Criu
from cw_snapshot.snapshot.files.access.access_modes import given_streams_in_metadata
from cw_snapshot.snapshot.files.access.owner import OwnerAccess
from cw_snapshot.snapshot.files.changes.report import RestartSetting
from cw_snapshot.snapshot.files.changes.rule import TreeFileChanges
from cw_snapshot.snapshot.files.descriptors import folder_positions, locks, needs, node_findings
from cw_snapshot.snapshot.files.later.restore import PostSnapshotFiles
from cw_snapshot.snapshot.files.libraries.restore import LibraryCopies
from cw_snapshot.snapshot.files.proc_sys.restore import RestoredKernelFiles
from cw_snapshot.snapshot.files.restore.rules import FileDecision, FilePolicy
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.images.metadata import platform_info, privileges
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT
from cw_snapshot.snapshot.network import bound_ports
from cw_snapshot.snapshot.network.addresses import AddressMap
from cw_snapshot.snapshot.process.attributes.restore import RestoredTuning
from cw_snapshot.snapshot.restore.errors import raise_if_refused
from cw_snapshot.snapshot.restore.losses import check_losses
from cw_snapshot.snapshot.restore.restored_files import RestoredFiles
from cw_snapshot.snapshot.restore.target import restore_target

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import SocketEndsJson, TreeMetadata

_IN_USE = ("port-in-use", "socket-name-in-use", "fifo-in-use")


class TreePlan:
    """Plans the restore of one tree. :class:`TreeRestore` describes the other parameters.

    :param job_folder: our own folder of the job on this node.
    """

    def __init__(
        self,
        metadata: TreeMetadata,
        *,
        criu: Criu,
        log: Path,
        job_folder: Path,
        addresses: AddressMap | None,
        user: str | None,
        trust: bool,
        into: Placeholder | None,
        builds: Path | None,
        caller: int,
        setting: RestartSetting | None,
    ) -> None:
        self._setting = setting
        self._criu = criu
        self._output = log
        self._addresses = addresses or AddressMap({})
        self._user = user
        self._trust = trust
        self._builds = builds
        self._affinity_pid = into.pid if into else caller
        self.notes: list[str] = []

        self._target = restore_target(metadata, into)
        self._library_copies = LibraryCopies(job_folder)
        """The snapshot's copies of the libraries that this node has in another version."""
        self._metadata = metadata
        given_streams = given_streams_in_metadata(metadata, by_pid=user is None)
        self._access = OwnerAccess(self._target.root, self.owner, given_streams, log, trust=trust)
        self._load_metadata(metadata)
        self._keeps_files = False

    def _load_metadata(self, metadata: TreeMetadata) -> None:
        self._metadata = metadata
        self._files = RestoredFiles(metadata, self._access, self._builds, self._library_copies, self._setting)
        self._kernel = RestoredKernelFiles(metadata, self._target.root, self.owner, trust=self._trust)
        """The files of /proc and /sys that the job has open."""
        self.tuning = RestoredTuning(metadata, self._affinity_pid)
        """The job's CPU affinity, NUMA policies and other settings that criu drops."""

    @property
    def owner(self) -> int:
        """The uid of the job's recorded owner."""
        return privileges.owner_of(self._metadata, self._user)

    @property
    def is_occupied(self) -> bool:
        """As `RestartSetting.is_occupied`."""
        return bool(self._setting and self._setting.is_occupied)

    def later_files(
        self, job: str, working: str, command: Sequence[str], paused_at: float
    ) -> PostSnapshotFiles:
        """Return the object that finds and handles the files that the job has created since the snapshot."""
        return PostSnapshotFiles(
            job, self._metadata, self._target.root, self.owner, working, command, paused_at
        )

    def _require_trust(self, lines: Sequence[str]) -> None:
        if lines and not self._trust:
            raise privileges.NotTrustedError(owner=self.owner, evidence=sorted(set(lines)))

    def plan(
        self, policy: FilePolicy, redirect_to: Path | None = None, ignored_flags: Collection[str] = ()
    ) -> tuple[list[Finding], list[FileDecision]]:
        """Check that the tree can be restored here, and return the warnings and what the restore would do to
        its files. Nothing is changed. Raises :class:`RestoreRefusedError` or `FilesDifferError` if it can't.

        :param ignored_flags: processor flags that this node may lack.
        """
        findings = self._target.findings()
        raise_if_refused(findings)
        self.notes += check_losses(self._metadata, self._access, policy)
        findings += platform_info.check_compatibility(self._metadata["platform"], self._criu, ignored_flags)
        # Only `restore --plan` prints findings. A real restore must show this one too, so it becomes a note.
        self.notes += [
            str(finding) for finding in findings if finding.code == platform_info.IGNORED_FLAGS_CODE
        ]
        sockets: list[SocketEndsJson] = [
            {**socket, "local": self._addresses.source_text(socket["local"])}
            for socket in self._metadata["sockets"]
        ]
        needed = needs.from_metadata(self._metadata)
        with self._target.network():
            findings += [*bound_ports.findings(sockets), *self._kernel.plan()]
            findings += node_findings.findings(needed, self._target.root)
        if self.is_occupied:
            findings = [finding for finding in findings if finding.code not in _IN_USE]
        else:
            raise_if_refused([*findings, *locks.lease_findings(self._files.records, self._target.root)])
        raise_if_refused(findings)

        decisions = self._files.plan(policy, redirect_to, str(self._output))
        raise_if_refused([] if self.is_occupied else self._files.lock_conflicts(needed.locks))
        self._keeps_files = policy is FilePolicy.KEEP
        if self._target.root == ROOT:  # a container's folders are complete only after prepare()
            findings += self._check_folder_positions()
        self._require_trust(
            self._target.plan_needs_trust(self._metadata, self._files.created_files, self.owner)
        )
        return findings + self.tuning.findings + self._files.findings, decisions

    def file_changes(self) -> TreeFileChanges:
        """After :meth:`plan`, return what has changed in the job's folders. The caller decides about that."""
        return self._files.changes()

    def _check_folder_positions(self) -> list[Finding]:
        """Refuse a folder that the job would list wrongly, and return the warnings about others."""
        check = partial(folder_positions.findings, self._metadata, self._target.root, keep=self._keeps_files)
        findings = self._access.call(check)
        raise_if_refused(findings)
        return findings
