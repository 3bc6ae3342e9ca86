"""The declared types of the files in an operation's folder, and of the summary that `status` shows.

Any field of a file may be missing: an unreadable file counts as empty, and older releases wrote fewer.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Literal, TypedDict

from cw_snapshot.coordinator.protocol.messages.records import FindingJson, ProcessIdentity, WriteStatsJson

if TYPE_CHECKING:
    from cw_snapshot.coordinator.config.settings import SettingsJson
    from cw_snapshot.coordinator.host.caller_context import RequesterJson
    from cw_snapshot.coordinator.protocol.messages.restore import RestoredTree
    from cw_snapshot.coordinator.protocol.messages.take import TakenTree
    from cw_snapshot.snapshot.files.restore.decision_json import FileDecisionJson


TreeMoveJson = TypedDict("TreeMoveJson", {"tree": int, "from": str, "to": str})


class ReplayResultJson(TypedDict, total=False):
    """What other processes read of a `SameStepReport`."""

    steps_lost: int | None
    skipped_steps: int
    computed_steps: int
    reason: str


class OperationResultJson(TypedDict, total=False):
    """What other processes read of an operation's report. docs/reference/json.md explains all its fields."""

    job: str
    snapshot: str | None
    notes: list[str]
    findings: list[FindingJson]
    trees: Sequence[TreeMoveJson]
    pause_seconds: float | None
    phase_seconds: dict[str, float]
    # Of a take:
    preflight_seconds: float
    store_seconds: float
    durable_seconds: float
    pages: WriteStatsJson | dict[str, int]
    # Of a migration:
    restarted: bool
    bytes: int | None
    wire_bytes: int | None
    # Of a recovery:
    recovered: bool
    level: str | None
    proofs: dict[str, str]
    redone_seconds: float | None
    redone_steps: int | None
    death_timed_by: str | None
    death_to_running_seconds: float | None
    death_to_first_step_seconds: float | None
    same_step: ReplayResultJson | None


class FileForecastJson(TypedDict, total=False):
    """Which files would keep a job from resuming, if it goes on as it has since its previous take."""

    change: str
    """A file, and what happens to it."""
    database: str
    """A file of an open database that the job writes."""
    unlisted: str
    """A folder that could not be listed. It refuses this snapshot even if the job changes nothing more."""
    other_jobs: Literal["known", "unknown"]
    """Only if `change` depends on where the owner's other jobs write: whether the take has found that out."""


class TakeReportJson(OperationResultJson, total=False):
    """On one machine, the report also has the fields of a `TreeReportJson`."""

    retries: list[dict[str, str]]
    phase_durations: dict[str, float]
    recoverable_seconds: float | None
    caches_keep_saves: bool
    gpu_kinds: list[str]
    file_forecast: FileForecastJson
    processes: int
    stopped_job: bool
    communicators: str | None
    # On a cluster:
    nodes: list[str]
    node_times: dict[str, dict[str, float]]
    node_facts: dict[str, TakenTree]


class RestoreReportJson(OperationResultJson, total=False):
    incarnation: int
    phase_durations: dict[str, float]
    poured_bytes: int
    start_findings: list[FindingJson]
    later_entries: list[str]
    files: list[FileDecisionJson]
    # On a cluster:
    node_facts: dict[str, RestoredTree]
    # On one machine:
    pid: int
    log: str
    owner: int | None
    uids: list[int]


class MigrationReportJson(OperationResultJson):
    operation: str | None
    predicted_pause_seconds: float | None
    predicted_parts_seconds: dict[str, float]
    unchecked: list[str]
    communicators: str | None
    changing_bytes: int | None
    ahead_bytes: int | None
    changed_bytes: int | None
    adopted_bytes: int | None
    poured_bytes: int | None
    retries: list[dict[str, str]]


class OperationDetails(TypedDict, total=False):
    """The fields of a record that depend on the kind of operation."""

    owner: str
    """The job's owner, who may see the record."""
    repository: str | None
    settings: SettingsJson
    options: dict[str, Any]
    """The command's flags, such as a take's `stop` or a restore's `files`."""
    root: int
    """The pid of the root process of a take on one machine."""
    snapshot: str | None
    within: str
    """The id of the recovery that a restore belongs to."""
    lost_nodes: list[str]
    waited_seconds: float
    """For how long a policy had seen the job down when a recovery began."""
    # In a participant's record:
    part_of: str
    tree: int


class OperationRecord(OperationDetails, total=False):
    """What was asked and by whom, written before an operation begins, and again with its outcome."""

    schema: str
    id: str
    kind: str
    job: str
    nodes: list[str]
    """In the order of the trees. For an operation on one machine, its host name."""
    who: RequesterJson
    begun: str
    command: ProcessIdentity
    outcome: str
    """`running`, `ok`, or an error's code."""
    # Once it has ended:
    ended: str | None
    phase: str
    exit_code: int | None
    message: str | None
    evidence: list[str]
    fix: str
    result: OperationResultJson
    """The command's report, as `--json` prints it."""


class NodeProgressJson(TypedDict):
    done_bytes: int
    total_bytes: int


class ProgressRecord(TypedDict, total=False):
    schema: str
    phase: str
    phase_begun: str
    written: str
    nodes: dict[str, NodeProgressJson]


class RecoverableTakeJson(TypedDict, total=False):
    """What a take noted when its snapshot became recoverable."""

    snapshot: str
    at: str
    seconds: float
    """How long the take needed for that."""


class RecoveryFigures(TypedDict):
    outage_seconds: float | None
    skipped_steps: int
    redone_seconds: float | None
    redone_steps: int | None
    death_timed_by: str | None


class OperationFigures(TypedDict, total=False):
    """The few fields of an operation's result that lists of operations show."""

    pause_seconds: float | None
    moves: dict[str, str]
    """Each node that a tree has left, and where it went."""
    migration: dict[str, int | None] | None
    recovery: RecoveryFigures | None


class ListedOperation(OperationRecord, OperationFigures, total=False):
    """An operation as `status --json` reports it: its record without the result, and its progress."""

    standing: str
    """As `status_of` returns it."""
    phase_begun: str | None
    recoverable: RecoverableTakeJson | None
    progress: dict[str, NodeProgressJson]
    # Only in the cluster's store:
    more_nodes: int
    """How many nodes are left out of `nodes`."""
    written: int
    """In nanoseconds since 1970."""


class AbortRequestJson(TypedDict):
    schema: str
    who: RequesterJson
    kill_after: float | None
    """The seconds that a recovery allows for an orderly abort; None if a user asks."""
