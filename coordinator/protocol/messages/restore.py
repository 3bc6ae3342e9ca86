"""The JSON types of what participants report, and what the coordinator sends them, in the phases of a
restore.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NotRequired, TypedDict, final

from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages.caches import CacheLocationsJson
from cw_snapshot.coordinator.protocol.messages.phase_keys import PhaseKey
from cw_snapshot.coordinator.protocol.messages.records import FindingJson, JobRecordJson, LeaseJson
from cw_snapshot.coordinator.protocol.messages.topics import Topic, TreeQuestion
from cw_snapshot.snapshot.files.changes.rule import TreeFileChanges
from cw_snapshot.snapshot.files.later.folders import JobFolders
from cw_snapshot.snapshot.files.restore.decision_json import FileDecisionJson


class StartChecks(TypedDict):
    """The coordinator's findings about what would make later takes of the restored job fail, and whether any
    such finding refuses the restore (its setting `strict_start`).
    """

    findings: list[FindingJson]
    strict: bool


class TimeSinceSnapshot(TypedDict):
    """When the job has run after its snapshot, in seconds since 1970."""

    since: float
    until: float
    """The job's end; a later time if that is not known."""
    seconds: float
    """How much work the job has to repeat."""
    queued_at: float
    """As `RestoreRequest.queued_at`."""
    restarted_at: float | None
    """As `RestoreRequest.restarted_at`."""


class PostSnapshotEntries(TypedDict):
    """The first few paths that the job's user has created in the job's folders since the snapshot."""

    checkpoints: list[str]
    others: list[str]
    unfinished: list[str]
    """Folders that were too large to search."""


class RestoreRecord(JobRecordJson):
    """A tree's record from the state directory as it was at the take, sent to a node with the request to
    restore it. The keys declared here are not stored: the coordinator adds them for this restore.
    """

    start: StartChecks
    lost: TimeSinceSnapshot
    logs: Sequence[str]
    """As `RestoreRequest.logs`."""
    checkpoint_wins_after: float | None
    """As `RestoreRequest.checkpoint_wins_after`."""
    is_occupied: bool
    replaces_servers: bool
    """Both as in `RestoreRequest`."""
    outside: Sequence[Sequence[int]]
    """The local and remote port of each of the tree's TCP connections to a peer outside the job. The restore
    resets these connections.
    """


@final
class PostSnapshotInput(TypedDict):
    """Sent to each participant with the phase SKELETON, if any has found later paths."""

    later_entries: str
    """A text that names those paths, for all trees together."""
    other_jobs: NotRequired[dict[str, JobFolders]]
    """If present, newer checkpoints are to be set aside, except in the folders where these jobs write."""


@final
class FetchInput(TypedDict):
    """The restored job's lease, if it gets one. It is sent to each participant with the phase FETCH."""

    lease: LeaseJson
    node: str
    """The name in the cluster of the node that receives this message."""


class RestorePlanResult(TypedDict):
    """What a node reports after a restore's first checks of one tree: findings, the uids involved, and what
    it would do about the job's files.
    """

    owner: int
    """The uid whose rights the restore uses for the job's files."""
    uids: list[int]
    """The uids that the tree's processes run with."""
    findings: list[FindingJson]
    start_findings: list[FindingJson]
    files: list[FileDecisionJson]
    """What the restore would do about each of the job's files that can't be used as it now is on disk."""
    later: PostSnapshotEntries
    changes: TreeFileChanges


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
    log_begin: int
    """The offset in the log at which this incarnation's output begins."""


class RestoreCompleteResult(TypedDict):
    notes: list[str]
    log: str
    init: int
    """The pid of the tree's cw-init."""


class RestoredTree(TypedDict, total=False):
    """The results of all phases of one tree's restore, merged into one object. The fields of phases that did
    not finish are missing.
    """

    owner: int
    uids: list[int]
    findings: list[FindingJson]
    start_findings: list[FindingJson]
    files: list[FileDecisionJson]
    later: PostSnapshotEntries
    poured_bytes: int
    source_bytes: dict[str, int]
    pid: int
    log_begin: int
    notes: list[str]
    log: str
    init: int


class FileCheckTerms(TreeQuestion):
    """How a tree would be restored."""

    user: str
    log: str
    files: list[str]
    """Values of `--files`. It is enough that one fits."""
    trust: bool
    standby: int
    """For a container, the pid of the standby that will get the tree; 0 if the tree stays where it runs."""


class FileCheckQuestion(FileCheckTerms):
    """Asks whether a tree of a snapshot fits a node's files."""

    metadata: dict[str, Any]
    """The `TreeMetadata` without its processes and sockets. Opaque, since any release may have stored it."""
    uid: int
    """The uid of the tree's root process, for a node that does not know the name `user`."""


def with_metadata(terms: FileCheckTerms, metadata: Mapping[str, Any]) -> FileCheckQuestion:
    """Return the question about a tree, without the largest parts of its metadata."""
    needed = {key: value for key, value in metadata.items() if key not in ("sockets", "tuning", "processes")}
    return {**terms, "metadata": needed, "uid": metadata["processes"][0].get("uid", 0)}


class FileCheckAnswer(TypedDict):
    refused: list[str]
    changes: TreeFileChanges


class StoredFilesQuestion(FileCheckTerms):
    """As `FileCheckQuestion`, but the node reads the tree's metadata from the repository itself."""

    url: str
    key: str
    """The repository's master key in hexadecimal; empty if it is not encrypted."""
    caches: CacheLocationsJson | None
    manifest: str
    """With the next two fields, the tree's `ManifestRef`."""
    size: int
    metadata_object: str | None
    seconds: float
    """The time limit for reading."""


class StoredFilesAnswer(FileCheckAnswer):
    needs_metadata: bool
    """The node could not read the metadata, and has checked nothing."""


CHECK_STORED_FILES = Topic[StoredFilesQuestion, StoredFilesAnswer]("check-stored-files")
CHECK_FILES = Topic[FileCheckQuestion, FileCheckAnswer]("check-files")
PLAN = PhaseKey[RestorePlanResult](Phase.PLAN)
PAGES = PhaseKey[RestorePagesResult](Phase.PAGES)
GO = PhaseKey[RestoreGoResult](Phase.GO)
COMPLETE = PhaseKey[RestoreCompleteResult](Phase.COMPLETE)
RESULTS = (PLAN, PAGES, GO, COMPLETE)
