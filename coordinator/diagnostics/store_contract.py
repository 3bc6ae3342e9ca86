"""`doctor`'s test of whether the repository's store keeps the contract of `Backend`."""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.errors import StoreNotPermittedError, StoreReadOnlyError

_CODE = "store-contract"
_PAGE = "docs/reference/stores.md"


def check_store_contract(settings: Settings) -> list[Finding]:
    """Test the store of the configured repository. Nothing is written where there is no repository."""
    if not settings.repository:
        return []
    try:
        backend = open_backend(settings.repository)
        if backend.head(layout.CONFIG) is None:
            return []
    except (CwError, OSError):  # `check_repository` reports it
        return []
    return contract_findings(backend, must_write=os.geteuid() == 0)


def contract_findings(backend: Backend, *, must_write: bool = True) -> list[Finding]:
    """Write, read, list and delete an object below `probes/`. A prune removes it if we can't.

    :param must_write: False for a user who takes no snapshots, and for whom reading is enough.
    """
    name = f"{layout.PROBES}{secrets.token_hex(8)}"
    findings: list[Finding] = []
    tested = "writes, conditions, ranges and listings"
    try:
        findings += _test_writes(backend, name)
        try:
            findings += _test_deletes(backend, name)
            tested += "; so do deletes"
        except StoreNotPermittedError:  # append-only keys are a supported setup
            tested += "; these credentials may not delete"
    except CwError as error:
        only_reads = isinstance(error, (StoreNotPermittedError, StoreReadOnlyError))
        if only_reads and not must_write:
            return [
                Finding(_CODE, Severity.OK, "you may not write to the repository; root can test its store")
            ]
        severity = Severity.WARNING if only_reads else Severity.REFUSAL
        what = f"the test of the repository's store did not finish. {error.message}"
        findings.append(Finding(_CODE, severity, what, "; ".join(error.evidence), error.fix))
    return findings or [Finding(_CODE, Severity.OK, f"these work in the repository's store: {tested}")]


def _test_writes(backend: Backend, name: str) -> Iterator[Finding]:
    if not backend.put_if_absent(name, b"first"):
        yield _breach("refuses to create a new object", name)
    elif backend.put_if_absent(name, b"second"):
        what = "the repository's store ignores conditional writes"
        fix = f"let only one command at a time write to it, or use another store: {_PAGE}"
        yield Finding(_CODE, Severity.WARNING, what, f"{name} was created twice", fix)
    elif backend.get_range(name) != b"first":
        yield _breach("changes an object although it refuses the write", name)
    content = secrets.token_bytes(4096)
    backend.put(name, content)
    if backend.get_range(name) != content or backend.head(name) != len(content):
        yield _breach("does not return what was written last", name)
    elif backend.get_range(name, 1000, 100) != content[1000:1100]:
        yield _breach("returns the wrong part of an object", name)
    if _listed_size(backend, name) != len(content):
        yield _breach("does not list a new object at once", name)


def _test_deletes(backend: Backend, name: str) -> Iterator[Finding]:
    backend.delete(name)
    if backend.head(name) is not None or _listed_size(backend, name) is not None:
        yield _breach("still shows an object that it has deleted", name)
    backend.delete(name)  # a missing object must be no error
    if backend.keeps_deleted():
        what = "the repository's store keeps deleted objects, so what a prune deletes is still billed"
        fix = f"turn off soft delete and versioning, unless you want them: {_PAGE}"
        yield Finding(_CODE, Severity.WARNING, what, fix=fix)


def _listed_size(backend: Backend, name: str) -> int | None:
    return {stored.name: stored.size for stored in backend.list(layout.PROBES)}.get(name)


def _breach(what: str, name: str) -> Finding:
    fix = f"snapshots can be lost there. Remove any cache in front of the store, or use another: {_PAGE}"
    return Finding(_CODE, Severity.REFUSAL, f"the repository's store {what}", f"tested with {name}", fix)
