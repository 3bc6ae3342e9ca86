"""What a `Follower` and `cw-snapshot weights follow` share: finding a version, and staging it in one copy."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, replace

from cw_snapshot.errors import UsageError
from cw_snapshot.storage.catalog.kinds import EntryKind, require_kind
from cw_snapshot.storage.errors import IntegrityError
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.tensors.errors import EntryDeletedError
from cw_snapshot.tensors.folder import FolderCopy
from cw_snapshot.tensors.following import Arrays, MemoryCopy, VersionReader, WeightsVersion
from cw_snapshot.tensors.layout import unwrapped_names
from cw_snapshot.tensors.series import LATEST, Series


@dataclass(frozen=True)
class StagedWeights:
    """A version whose digests have matched."""

    version: WeightsVersion
    arrays: Arrays
    aliases: Mapping[str, str]
    """For each tied tensor, the name under which `arrays` has it."""


class Replica:
    """Follows the weights of a series, in a folder or else in memory. For one thread at a time.

    In memory, `stage` overwrites the arrays that it has returned before. Those of a folder stay as they are.
    """

    def __init__(self, series: Series, folder: FolderCopy | None = None) -> None:
        self._series = series
        self._folder = folder
        self._copy = folder or MemoryCopy()

    def stage(self, which: str = LATEST) -> StagedWeights:
        """Fetch a version. `which` is as for `Series.find`."""
        with self._locked():
            while True:
                with suppress(EntryDeletedError):  # `find` then gives a newer one, or says that there is none
                    return self._stage(self._series.find(which))

    def stage_other_than(self, id_: str | None) -> StagedWeights | None:
        """Fetch the newest version. Return None, after one request, if there is none or it has this id."""
        # Looking within the lock keeps a process from putting an older version over another's newer one.
        with self._locked():
            ids = self._series.ids()
            if not ids or ids[-1] == id_:
                return None
            newest = next(self._series.newest_first(ids), None)
            if isinstance(newest, IntegrityError):
                raise newest
            if newest and newest.snapshot != id_:
                with suppress(EntryDeletedError):
                    return self._stage(newest)
        return None

    def is_intact(self, staged: StagedWeights) -> bool:
        """Return whether the arrays still hold that version."""
        return self._folder is not None or staged.version.state in self._copy.states()

    def _locked(self) -> AbstractContextManager[None]:
        return self._folder.locked() if self._folder else nullcontext()

    def _stage(self, commit: Commit) -> StagedWeights:
        require_kind(commit, EntryKind.WEIGHTS)
        with self._series.reading(commit):
            reader = VersionReader(self._series, commit)
            reader.update(self._copy)
        arrays = self._copy.holding(reader.version.state, reader.tensors)
        assert arrays is not None
        return StagedWeights(reader.version, arrays, reader.aliases)


def export_checkpoint(
    series: Series, commit: Commit, folder: FolderCopy, prefix: str | None
) -> WeightsVersion:
    """Write the tensors of a checkpoint whose names begin with `prefix` into a folder, without the prefix.

    Nothing in a checkpoint says which tensors are the model's, and transformers only warns of wrong names. So
    the caller must say it.
    """
    with series.reading(commit):
        entry = series.open(commit)
    stem = prefix.removesuffix(".") + "." if prefix else ""
    names = unwrapped_names([name.removeprefix(stem) for name in entry.tensors if name.startswith(stem)])
    stored_tensors = {}  # by the tensor as the folder names it
    for name, plain_name in names.items():
        stored_tensor = entry.tensors[stem + name]
        stored_tensors[replace(stored_tensor, name=plain_name)] = stored_tensor
    if prefix is None or not stored_tensors:
        keys = ", ".join(sorted({name.partition(".")[0][:80] for name in entry.tensors})[:10])
        raise UsageError(
            what=(
                f"{entry.name} is a checkpoint with tensors under these keys: {keys}. Name the model's "
                "key with --prefix KEY, or give --prefix '' for all tensors"
            )
        )
    version = WeightsVersion(commit.job, commit.snapshot, None, "checkpoint")
    with folder.locked(), series.reading(commit):
        arrays = folder.begin(None, list(stored_tensors), {})
        entry.read({stored_tensors[tensor]: data for tensor, data in arrays.items()})
        folder.finish(version)
    return version
