"""The results and inputs of a restore's phases."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NotRequired, TypedDict

from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages.phase_keys import PhaseKey
from cw_snapshot.coordinator.protocol.messages.records import FindingJson, JobRecordJson, LeaseJson


class StartChecks(TypedDict, total=False):
    """The coordinator's findings about the job as a whole, and its setting `strict_start`."""

    findings: list[FindingJson]
    strict: bool


class RestoreRecord(JobRecordJson, total=False):
    """A tree's record at the take, plus later additions to the request: old agents accept any key here."""

    start: StartChecks
    outside: Sequence[Sequence[int]]
    """The local and remote port of each connection that leads out of the job, and is to be reset."""


class FetchInput(TypedDict):
    """Sent with FETCH if the restored job gets a lease."""

    lease: LeaseJson
    node: str
    """The receiver's name in the cluster."""


class RestorePlanResult(TypedDict):
    """What restoring a tree would do."""

    owner: NotRequired[int]
    """The uid whose rights the restore uses for the job's files."""
    uids: NotRequired[list[int]]
    """The uids that the tree's processes run with."""
    findings: list[FindingJson]
    start_findings: NotRequired[list[FindingJson]]
    files: list[dict[str, Any]]
    """The decision on each file that can't be used as it is."""


class RestorePagesResult(TypedDict):
    poured_bytes: int
    """Bytes of pages written into the processes."""
    source_bytes: NotRequired[dict[str, int]]
    """For a restore from caches: the bytes read from each source."""


class RestoreGoResult(TypedDict):
    pid: int
    """The tree's root, as its node sees it."""
    log_begin: NotRequired[int]
    """The offset in the log at which this incarnation's output begins."""


class RestoreCompleteResult(TypedDict):
    notes: list[str]
    log: str
    init: int
    """The pid of the tree's cw-init."""


class RestoredTree(TypedDict, total=False):
    """The results above in one object, as far as a tree's restore got."""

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
