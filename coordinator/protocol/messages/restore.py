"""The results and inputs of a restore's phases."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NotRequired, TypedDict

from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages.phase_keys import PhaseKey
from cw_snapshot.coordinator.protocol.messages.records import FindingJson, JobRecordJson, LeaseJson


class StartChecks(TypedDict, total=False):
    """The coordinator's findings about what would make later takes of the restored job fail, and whether any
    such finding refuses the restore (its setting `strict_start`).
    """

    findings: list[FindingJson]
    strict: bool


class RestoreRecord(JobRecordJson, total=False):
    """A tree's record as it was at the take, sent with a restore request. Newer fields of the request travel
    in it too, because old agents accept any key here.
    """

    start: StartChecks
    outside: Sequence[Sequence[int]]
    """The local and remote port of each connection that leads out of the job, and is to be reset."""


class FetchInput(TypedDict):
    """The restored job's lease, if it gets one. It is sent to each participant with the phase FETCH."""

    lease: LeaseJson
    node: str
    """The name in the cluster of the node that receives this message."""


class RestorePlanResult(TypedDict):
    """What restoring a tree would do."""

    owner: NotRequired[int]
    """The uid whose rights the restore uses for the job's files."""
    uids: NotRequired[list[int]]
    """The uids that the tree's processes run with."""
    findings: list[FindingJson]
    start_findings: NotRequired[list[FindingJson]]
    files: list[dict[str, Any]]
    """What the restore would do about each of the job's files that can't be used as it now is on disk."""


class RestorePagesResult(TypedDict):
    poured_bytes: int
    """Bytes of pages written into the processes."""
    source_bytes: NotRequired[dict[str, int]]
    """For a restore from the agents' caches: the bytes read from each source, which is a cache or
    the store.
    """


class RestoreGoResult(TypedDict):
    pid: int
    """The pid of the restored tree's root process, in its node's pid namespace."""
    log_begin: NotRequired[int]
    """The offset in the log at which this incarnation's output begins."""


class RestoreCompleteResult(TypedDict):
    notes: list[str]
    log: str
    init: int
    """The pid of the tree's cw-init."""


class RestoredTree(TypedDict, total=False):
    """The results of all phases of one tree's restore in one object, as far as the restore got."""

    owner: int
    uids: list[int]
    findings: list[FindingJson]
    start_findings: list[FindingJson]
    files: list[dict[str, Any]]
    poured_bytes: int
    source_bytes: dict[str, int]
    pid: int
    log_begin: int
    notes: list[str]
    log: str
    init: int


PLAN: PhaseKey[RestorePlanResult] = PhaseKey(Phase.PLAN)
PAGES: PhaseKey[RestorePagesResult] = PhaseKey(Phase.PAGES)
GO: PhaseKey[RestoreGoResult] = PhaseKey(Phase.GO)
COMPLETE: PhaseKey[RestoreCompleteResult] = PhaseKey(Phase.COMPLETE)
