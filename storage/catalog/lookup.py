"""Finding the snapshot that a user's word, the *token*, names. `Repository.find` lists its forms."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.catalog.owners import LATEST
from cw_snapshot.storage.errors import (
    BadIdentityError,
    IntegrityError,
    SnapshotAmbiguousError,
    SnapshotNotFoundError,
)
from cw_snapshot.storage.format.commit import Commit, SnapshotRef


class _SnapshotCatalog(Protocol):
    """What a lookup needs of a `Repository`."""

    backend: Backend

    def list_snapshots(self, job: str | None = None) -> list[SnapshotRef]: ...
    def history_for(self, token: str) -> list[SnapshotRef]: ...
    def read_commits(self, refs: Iterable[SnapshotRef]) -> tuple[list[Commit], list[IntegrityError]]: ...
    def read_each(self, refs: Iterable[SnapshotRef]) -> list[Commit | IntegrityError | None]: ...


def find_snapshot(catalog: _SnapshotCatalog, token: str, *, by_job: bool) -> SnapshotRef:
    if token.startswith(LATEST):
        return _latest(catalog, token)
    if ":" in token:  # no id, name or job has a colon
        return _labelled(catalog, token, may_guess=by_job)
    if "/" in token:
        return _in_job(catalog, token, *token.split("/", 1))

    refs = catalog.list_snapshots()
    damaged: list[IntegrityError] = []
    matches = [ref for ref in refs if ref.snapshot == token]
    if not matches:
        commits, damaged = catalog.read_commits(refs)
        matches = [commit.ref for commit in commits if commit.name == token]
    if not matches and token:
        matches = [ref for ref in refs if ref.snapshot.startswith(token)]
    if matches:
        return _only(token, matches)

    job = token.partition("@")[0]
    if by_job and _refs_under(catalog, job):
        return _latest(catalog, LATEST + token)
    raise SnapshotNotFoundError(token=token, evidence=[error.message for error in damaged])


def find_checkpoint(catalog: _SnapshotCatalog, token: str) -> SnapshotRef:
    """As `find_snapshot`, but the name of a series wins. No checkpoint has a name of its own, and the search
    for one reads every commit of the repository.
    """
    is_series = bool(_refs_under(catalog, token))
    return find_snapshot(catalog, LATEST + token if is_series else token, by_job=True)


def _latest(catalog: _SnapshotCatalog, token: str, *, may_guess: bool = True) -> SnapshotRef:
    """Return the job's newest snapshot that is not marked as bad, or its newest if all are.

    :param may_guess: if False, refuse if a bad snapshot is newer, and so may be the one that is meant.
    """
    refs = catalog.history_for(token)
    if not refs:
        raise SnapshotNotFoundError(token=token)
    marks = {mark.name for mark in catalog.backend.list(f"{layout.BAD}{refs[0].job}/")}
    good_refs = [ref for ref in refs if layout.mark_name(ref.job, ref.snapshot) not in marks]
    newest = refs[-1]
    latest = good_refs[-1] if good_refs else newest
    if may_guess:
        return latest
    return _only(token, sorted({latest, newest}))


def _refs_under(catalog: _SnapshotCatalog, job: str) -> list[SnapshotRef]:
    try:
        return catalog.list_snapshots(job)
    except BadIdentityError:
        return []


def _in_job(catalog: _SnapshotCatalog, token: str, job: str, id_prefix: str) -> SnapshotRef:
    """Return the job's snapshot with this id prefix. No commit is read, so a damaged one can be named."""
    refs = [ref for ref in _refs_under(catalog, job) if id_prefix and ref.snapshot.startswith(id_prefix)]
    if not refs:
        raise SnapshotNotFoundError(token=token)
    return _only(token, refs)


def _labelled(catalog: _SnapshotCatalog, token: str, *, may_guess: bool) -> SnapshotRef:
    """Return the entry that `NAME:LABEL` names. LABEL is tried as an id, as a label, and as `latest`.

    The ids of labelled entries ascend whatever the clocks say, so the highest id is the newest.

    :param may_guess: choose the newest of several matches. If False, several matches are an error.
    """
    name, _, label = token.partition(":")
    refs = _refs_under(catalog, name)
    if SnapshotRef(name, label) in refs:
        return SnapshotRef(name, label)
    outcomes = dict(zip(refs, catalog.read_each(refs), strict=True))
    matches = [
        ref
        for ref, commit in outcomes.items()
        if isinstance(commit, Commit) and commit.summary.get("label") == label
    ]
    damaged = {ref: error for ref, error in outcomes.items() if isinstance(error, IntegrityError)}
    if not matches and label == "latest":
        return _latest(catalog, LATEST + name, may_guess=may_guess)
    if not matches:
        raise SnapshotNotFoundError(token=token, evidence=[error.message for error in damaged.values()])
    newest_match = matches[-1]
    # A damaged commit may have the label too. Once it is marked as bad, nobody means it.
    for ref, error in damaged.items():
        could_be_meant = ref > newest_match or not may_guess
        if could_be_meant and catalog.backend.head(layout.mark_name(ref.job, ref.snapshot)) is None:
            raise error
    return newest_match if may_guess else _only(token, matches)


def _only(token: str, refs: list[SnapshotRef]) -> SnapshotRef:
    if len(refs) > 1:
        candidates = [f"{ref.job}/{ref.snapshot}" for ref in refs]
        raise SnapshotAmbiguousError(token=token, count=len(refs), evidence=candidates)
    return refs[0]
