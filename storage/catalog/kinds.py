"""The kinds of entries in a repository: snapshots of jobs, application checkpoints, and versions of weights.

Each entry is a commit. Its summary names the kind, except for a snapshot's.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypedDict, cast, get_type_hints

from cw_snapshot._system.str_enum import StrEnum
from cw_snapshot.storage.errors import WrongKindError

if TYPE_CHECKING:
    from cw_snapshot.storage.format.commit import Commit


class EntryKind(StrEnum):
    """What a commit holds. The values are stored in summaries and shown in JSON."""

    SNAPSHOT = "snapshot"
    CHECKPOINT = "checkpoint"
    WEIGHTS = "weights"

    @property
    def phrase(self) -> str:
        """One entry of this kind, in a sentence."""
        return "a version of weights" if self is EntryKind.WEIGHTS else f"a {self}"


class TensorSummary(TypedDict, total=False):
    """What commands may show of the summary of a checkpoint or a version of weights."""

    kind: str
    label: str | None
    """The writer's word for the entry, such as its step. It need not be unique."""
    version: int
    """Only for weights."""
    ranks: int
    tensors: int
    tensor_bytes: int
    stored_bytes: int
    """What the entry added to the repository in which it was written."""
    owner: str
    """The writer, as `uid:N`."""


def tensor_summary(commit: Commit) -> TensorSummary:
    """Return the public fields of the summary of a checkpoint or a version of weights.

    Any user's training may have written the commit, so fields of a wrong type are left out.
    """
    types = get_type_hints(TensorSummary)
    public = {key: value for key, value in commit.summary.items() if isinstance(value, types.get(key, ()))}
    return cast(TensorSummary, public)


def kind_of(commit: Commit) -> EntryKind:
    """Return the kind of an entry. One of a newer release counts as a snapshot: it can be listed and deleted,
    and whatever opens its manifests reports the newer format.
    """
    stored_kind = commit.summary.get("kind")
    return next((kind for kind in EntryKind if kind == stored_kind), EntryKind.SNAPSHOT)


def require_kind(commit: Commit, *kinds: EntryKind) -> None:
    """Raise :class:`WrongKindError` unless the entry is of one of `kinds`."""
    actual_kind = kind_of(commit)
    if actual_kind not in kinds:
        raise WrongKindError(
            entry=f"{commit.job}/{commit.snapshot}",
            found=actual_kind.phrase,
            wanted=" or ".join(kind.phrase for kind in kinds),
        )
