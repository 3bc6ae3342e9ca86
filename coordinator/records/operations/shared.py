"""The operations of jobs on several nodes in the cluster's store, where every machine can see and abort them.

A document there is a short copy of the record on the coordinator's machine, which `publisher` keeps up to
date. Format: docs/internals/operations.md.

    operations/ID.json    that copy, the *summary*. Its `standing` is `running`, `died` or the outcome
    operations/ID.lock    a hold that the operation's command has while it lives
    abort/ID.json         a request to abort the operation, for which its command polls
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypedDict, TypeGuard, cast

from cw_snapshot._system.json_types import fits
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import caller_context, runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.operation_records import DIED, RUNNING
from cw_snapshot.coordinator.records.operations.expiry import (
    OperationSummary,
    expired_records,
    newest_of_jobs,
)
from cw_snapshot.coordinator.records.owners import ROOT, of_uid
from cw_snapshot.coordinator.records.requester import identify_requester
from cw_snapshot.coordinator.records.store.interface import ClusterStore, Document, Hold, StoreConflictError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.records.operation_types import AbortRequestJson, ListedOperation

SCHEMA = "cw-snapshot/shared-operation/1"
KEPT = 500
"""How many of the newest operations stay in the store, besides the newest of `KEPT_JOBS` jobs."""
KEPT_JOBS = 250
_KEPT_FOR = timedelta(days=180)
_MAX_NODES = 16
_MAX_EVIDENCE_LINES = 3
_MAX_CHARACTERS = 500
_UNSHORTENED_FIELDS = (
    *("id", "kind", "job", "owner", "who", "begun", "ended", "outcome", "standing", "exit_code", "phase"),
    *("phase_begun", "snapshot", "recoverable", "pause_seconds", "migration", "recovery", "within"),
)


class _SharedOperationJson(TypedDict):
    """The fields without which an operation in the store can't be listed."""

    id: str
    kind: str
    job: str
    standing: str
    who: dict[str, object]
    written: int


def shorten(summary: Mapping[str, Any]) -> Document:
    """Return what the store keeps of an operation's summary. Its size does not grow with the job."""
    nodes = summary["nodes"]
    progress = summary["progress"].values()
    total = {key: sum(node[key] for node in progress) for key in ("done_bytes", "total_bytes")}
    return {
        **{key: summary[key] for key in _UNSHORTENED_FIELDS if key in summary},
        **{key: summary.get(key) and summary[key][:_MAX_CHARACTERS] for key in ("message", "fix")},
        "evidence": [line[:_MAX_CHARACTERS] for line in summary.get("evidence", [])[:_MAX_EVIDENCE_LINES]],
        "nodes": nodes[:_MAX_NODES],
        "moves": dict(list(summary["moves"].items())[:_MAX_NODES]),
        "more_nodes": len(nodes[_MAX_NODES:]),
        "progress": {"all": total} if progress else {},
    }


class SharedOperations:
    """The operations in a shared store. An ordinary user sees only their own.

    Every method may raise ClusterStoreUnreachableError.
    """

    def __init__(self, store: ClusterStore) -> None:
        self._store = store

    @classmethod
    def of(cls, settings: Settings) -> SharedOperations | None:
        """Return the operations in the cluster's store, or None if there is no store. Sends no request."""
        if settings.cluster is None:
            return None
        from cw_snapshot.coordinator.records.store.opening import open_shared_store

        store = open_shared_store(settings)
        return cls(store) if store else None

    def all(self) -> dict[str, ListedOperation]:
        """Return the summary of each operation, by its id."""
        listed = (stored.document for stored in self._store.list("operations").values())
        documents = [document for document in listed if _is_visible(document)]
        running = [document["id"] for document in documents if document["standing"] == RUNNING]
        with self._store.reading_ahead([f"operations/{operation}.lock" for operation in running]):
            checked_documents = [self._check_liveness(document) for document in documents]
        return {document["id"]: document for document in checked_documents if document}

    def find(self, operation: str) -> ListedOperation | None:
        """Return the summary of an operation, or None if the store has none."""
        document = self._read(operation)
        return document and self._check_liveness(document)

    def _read(self, operation: str) -> ListedOperation | None:
        stored = self._store.get(f"operations/{operation}.json")
        return stored.document if stored and _is_visible(stored.document) else None

    def _check_liveness(self, document: ListedOperation) -> ListedOperation | None:
        """Mark an operation as `died` if it has no outcome and nobody holds its key."""
        if document["standing"] != RUNNING or self._store.holder(f"operations/{document['id']}.lock"):
            return document
        # Read again: the command may have written its outcome and released its hold since the first read.
        latest = self._read(document["id"])
        if latest and latest["standing"] == RUNNING:
            return latest | {"standing": DIED}
        return latest

    def hold(self, operation: str) -> AbstractContextManager[Hold]:
        """Show for the block that the operation's command lives."""
        return self._store.hold(f"operations/{operation}.lock")

    def save(self, document: Document) -> None:
        """Write a summary that :func:`shorten` has made."""
        stamped = {"schema": SCHEMA, "written": runtime.time_ns(), **document}
        self._store.update(f"operations/{document['id']}.json", lambda _: stamped)

    def request_abort(self, operation: str, kill_after: timedelta | None = None) -> None:
        """Ask an operation's command to send itself SIGTERM, and SIGKILL after `kill_after`."""
        seconds = None if kill_after is None else kill_after.total_seconds()
        request: AbortRequestJson = {
            "schema": "cw-snapshot/abort-request/1",
            "who": identify_requester(),
            "kill_after": seconds,
        }
        self._store.update(f"abort/{operation}.json", lambda _: dict(request))

    def abort_request(self, operation: str) -> AbortRequestJson | None:
        stored = self._store.get(f"abort/{operation}.json")
        return cast("AbortRequestJson", stored.document) if stored else None

    def delete_old(self) -> None:
        """Delete all but the newest operations, and the requests to abort those that have ended."""
        # List the requests first. A request is younger than its operation, so the second list then has the
        # operation of each listed request.
        stored_requests = self._store.list("abort")
        stored_operations = self._store.list("operations")
        documents = {
            stored.document["id"]: stored.document
            for stored in stored_operations.values()
            if _is_valid(stored.document)
        }

        def is_running(name: str) -> bool:
            document = self._check_liveness(documents[name]) or {}
            return document.get("standing") == RUNNING

        summaries = {name: _summary_for_expiry(document) for name, document in documents.items()}
        expired_names = expired_records(
            list(documents), runtime.now(), KEPT, _KEPT_FOR, is_running, newest_of_jobs(summaries, KEPT_JOBS)
        )
        needed_requests = {
            f"abort/{name}.json" for name, document in documents.items() if document["standing"] == RUNNING
        }
        keys_to_delete = [key for key in stored_requests if key not in needed_requests]
        keys_to_delete += [f"operations/{name}.json" for name in expired_names]

        stored_by_key = stored_requests | stored_operations
        for key in stored_by_key.keys() & keys_to_delete:
            with dropping(StoreConflictError):  # another machine was faster
                self._store.put(key, None, stored_by_key[key].version)


def _summary_for_expiry(document: ListedOperation) -> OperationSummary:
    return OperationSummary(
        owner=str(document.get("owner", ROOT)),
        job=document["job"],
        made_snapshot=bool(document.get("snapshot")),
        written=document["written"],
    )


def _is_valid(document: Document) -> TypeGuard[ListedOperation]:
    return document.get("schema") == SCHEMA and fits(document, _SharedOperationJson)


def _is_visible(document: Document) -> TypeGuard[ListedOperation]:
    uid = caller_context.ordinary_uid()
    if not _is_valid(document):
        return False
    if uid is None:  # root sees every operation
        return True
    return document.get("owner") == of_uid(uid)
