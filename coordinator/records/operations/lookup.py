"""Finding operations wherever they were started: in this machine's records, and in the cluster's store."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records import operation_records as records
from cw_snapshot.coordinator.records.jobs.local import InvalidNameError, JobNotFoundError, JobStore
from cw_snapshot.coordinator.records.operations.publisher import publish_outcomes
from cw_snapshot.coordinator.records.operations.shared import SharedOperations
from cw_snapshot.errors import CwError
from cw_snapshot.storage.catalog.owners import LATEST, parse_latest

if TYPE_CHECKING:
    from cw_snapshot.coordinator.records.operation_types import ListedOperation


@dataclass(frozen=True, slots=True)
class RemoteOperation:
    """An operation that another machine has published in the cluster's store."""

    name: str
    shared: SharedOperations


def summaries(settings: Settings, job: str | None, warn: Callable[[str], None]) -> list[ListedOperation]:
    """Return a summary of each operation, or of those of `job`, oldest first. A participant's record of an
    operation is included only if the coordinator's is not.

    :param warn: is told if those of other machines are missing.
    """
    folders = {folder.name: folder for folder in records.operations_by_age(settings.state_dir)}
    remote: dict[str, ListedOperation] = {}
    try:
        shared = _shared_operations_for(settings, job)
        if shared:
            publish_outcomes(shared, settings.state_dir)
            remote = shared.all()
    except CwError as error:
        warn(f"only this machine's operations are shown. {error.message}")

    operations = []
    for name in _by_age(folders, remote):
        whole_operation = name.partition(".")[0]
        has_coordinator_record = whole_operation in folders or whole_operation in remote
        if records.is_node_part(name) and has_coordinator_record:
            continue
        operations.append(records.summary(folders[name]) if name in folders else _as_summary(remote[name]))
    return [operation for operation in operations if job in (None, operation["job"])]


def locate(settings: Settings, wanted: str) -> Path | RemoteOperation:
    """Return the operation that `wanted` names, as :func:`records.find_operation` does, but also if it was
    started on another machine.

    The store is not asked if this machine has an operation of that id, or a matching one that runs.

    :raises OperationNotFoundError, SeveralOwnersError, ClusterStoreUnreachableError:
    """
    with dropping(records.OperationNotFoundError):
        folder = records.find_operation(settings.state_dir, wanted)
        runs = records.status_of(records.read_record(folder)) == records.RUNNING
        is_coordinated_here = runs and not records.is_node_part(folder.name)
        if folder.name == wanted or is_coordinated_here:
            return folder

    job = parse_latest(wanted)[0] if wanted.startswith(LATEST) else None
    shared = _shared_operations_for(settings, job)
    if not shared:
        return records.find_operation(settings.state_dir, wanted)
    folders = {folder.name: folder for folder in records.operations_by_age(settings.state_dir)}
    remote = shared.all()
    name = records.choose_operation(
        _by_age(folders, remote),
        wanted,
        lambda name: records.read_record(folders[name]) if name in folders else remote[name],
    )
    return folders.get(name) or RemoteOperation(name, shared)


def _shared_operations_for(settings: Settings, job: str | None) -> SharedOperations | None:
    """Return the operations in the cluster's store. Return None if there is no store, or if the job runs on
    this machine alone, and so needs none.
    """
    return None if _runs_here(settings, job) else SharedOperations.of(settings)


def _runs_here(settings: Settings, job: str | None) -> bool:
    with dropping(JobNotFoundError, InvalidNameError):
        return bool(job and settings.cluster and JobStore(settings.state_dir).find(job).runs)
    return False


def _by_age(folders: Mapping[str, Path], remote: Mapping[str, ListedOperation]) -> list[str]:
    """Return the ids of the local and remote operations, oldest first. `folders` must be in that order."""
    if not remote:
        return list(folders)
    ages = {name: (name.partition("-")[0], document["written"]) for name, document in remote.items()}
    ages |= {name: records.age_of(folder) for name, folder in folders.items()}
    return sorted(ages, key=lambda name: ages[name])


def _as_summary(document: ListedOperation) -> ListedOperation:
    summary = document.copy()
    del summary["schema"], summary["written"]
    return summary
