"""The container that receives a migrating tree: its waiting standby, its owner and its limits."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.host.slurm_allocation import with_allocation_labels
from cw_snapshot.coordinator.node.phases.container_limits import ContainerLimits
from cw_snapshot.coordinator.protocol.wire.remote_errors import error_document
from cw_snapshot.coordinator.records.jobs.local import JobRecord
from cw_snapshot.coordinator.records.jobs.standbys import StandbyRegistry, TargetContainer
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.files.container.changes_restore import ContainerUnfitError
from cw_snapshot.snapshot.migration import container_requirements
from cw_snapshot.snapshot.migration.paused_tree import PausedProcess

if TYPE_CHECKING:
    from cw_snapshot.snapshot.migration.requirement_types import TreeRequirements


class StandbyGoneError(CwError):
    """The container that was to receive job {job} no longer waits for it, or belongs to another owner.

    Fix: see that container's log, and start another container.
    """

    code = "standby-gone"
    exit_code = ExitCode.REFUSED


class ArrivalContainer:
    """The container of the standby `key`, checked on its own node for a tree of `owner`.

    :param required: what the source says that the tree needs.
    :raises StandbyGoneError, ContainerTooSmallError: it can't receive the tree.
    """

    def __init__(self, state_dir: Path, job: str, owner: str, key: str, required: TreeRequirements) -> None:
        self._standbys = StandbyRegistry(state_dir)
        self._job = job
        self._identity = (key, owner)
        self._waiting = self.require_waiting()
        placeholder = self._waiting.placeholder
        self.target = container_requirements.target_for(required, placeholder)
        self.limits = ContainerLimits(placeholder.pid)
        self.limits.require(required["charged_bytes"], required["threads"])

    def require_waiting(self) -> TargetContainer:
        """Return the container if its standby waits. After a notice, a standby lives on but no longer waits.

        :raises StandbyGoneError: it does not wait.
        """
        for standby in self._standbys.waiting(self._job):
            if (standby.target.key, standby.target.owner) == self._identity:
                return standby.target
        raise StandbyGoneError(job=self._job)

    def record(self, arriving: JobRecord, former_addresses: dict[str, str]) -> JobRecord:
        """Return the arriving tree's record with this container's standby, labels and time limit."""
        waiting = self._waiting
        return replace(
            arriving,
            standby=waiting.key,
            labels=with_allocation_labels(arriving.labels, {}) | waiting.labels,
            ends=waiting.ends,
            former_addresses=former_addresses,
        )

    def require_alive(self) -> None:
        """Raise :class:`StandbyGoneError` if the container has ended since it was checked."""
        standby = self._waiting.placeholder
        if PausedProcess(standby.pid, standby.starttime).is_dying():
            raise StandbyGoneError(job=self._job)

    def end_if_unfit(self, error: BaseException | None) -> None:
        """End the container with the error if its files have failed the migration. They would fail the next
        one too, and again only in the pause.
        """
        if isinstance(error, ContainerUnfitError):
            self._standbys.answer(self._waiting.key, {"error": error_document(error)})
