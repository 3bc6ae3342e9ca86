"""Following the weights that a `Publisher` publishes, in the process that serves them."""

from __future__ import annotations

import os
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field

import torch

from cw_snapshot.errors import UsageError
from cw_snapshot.storage.catalog.kinds import EntryKind
from cw_snapshot.tensors.errors import TensorMismatchError
from cw_snapshot.tensors.folder import FolderCopy
from cw_snapshot.tensors.replica import Replica, StagedWeights
from cw_snapshot.tensors.series import LATEST, RepositoryLike, Series
from cw_snapshot.torch._publisher import piece_of, unwrapped, version_number
from cw_snapshot.torch._staging import copyable, local_tensor, tensor_of
from cw_snapshot.torch._values import dtype_named

_FilePath = str | os.PathLike[str]


class Follower:
    """Fetches the versions published under `name` while a model serves. `Update.apply` changes the model.

    `version` and `id` are those last applied, or None. `stage` and `newer` return an `Update`, and may run
    in another thread.

    :param folder: keep the weights there, as `cw-snapshot weights follow` does, and not in this process's
        memory. The processes of a host can share one, and it outlasts them. They then fetch each version
        once.
    :param readers: a group, or "all", that may read the folder. By default only its owner may.
        A folder that was opened to `readers` stays open to them.
    :param key_file: with `passphrase`, opens an encrypted repository. The default is the commands' variables.
    """

    def __init__(
        self,
        repository: RepositoryLike,
        name: str,
        *,
        folder: _FilePath | None = None,
        readers: str | int | None = None,
        key_file: _FilePath | None = None,
        passphrase: str | None = None,
    ) -> None:
        series = Series(repository, name, EntryKind.WEIGHTS, key_file=key_file, passphrase=passphrase)
        self._replica = Replica(series, None if folder is None else FolderCopy(folder, name, readers))
        self._lock = threading.Lock()
        self._staged: str | None = None
        """The id of the version that was staged last."""
        self.version: int | None = None
        """The version last applied. None before the first, and after an `apply` that failed halfway."""
        self.id: str | None = None
        """That version's id. Unlike numbers, ids never repeat."""

    def stage(self, version: int | str = LATEST) -> Update:
        """Fetch, patch and check a version: "latest", an id, or the last one published with this number.

        :raises NoEntryError: there is no such version.
        """
        which = version if isinstance(version, str) else str(version_number(version))
        with self._lock:
            return self._update(self._replica.stage(which))

    def newer(self) -> Update | None:
        """Stage the latest version. Return None if it is the one staged last or there is none."""
        with self._lock:
            staged = self._replica.stage_other_than(self._staged)
            return self._update(staged) if staged else None

    def _update(self, staged: StagedWeights) -> Update:
        assert staged.version.version is not None
        self._staged = staged.version.id
        return Update(staged.version.version, staged.version.id, self, staged)


@dataclass(frozen=True)
class Update:
    """A version that is checked and in host memory. Without a folder, it is valid until another is staged.

    It has the fields `version` and `id`.
    """

    version: int
    id: str
    _follower: Follower = field(repr=False)
    _staged: StagedWeights = field(repr=False)

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return the tensors without copying them, as for an engine's `load_weights`. Do not change them."""
        if not self._follower._replica.is_intact(self._staged):
            raise UsageError(
                what=(
                    f"Version {self.version} was overwritten when another version was staged. Apply "
                    "each update before the next is staged, or give the Follower a folder."
                )
            )
        tensors = {
            tensor.name: tensor_of(data, dtype_named(tensor.dtype), tensor.shape)
            for tensor, data in self._staged.arrays.items()
        }
        return tensors | {alias: tensors[name] for alias, name in self._staged.aliases.items()}

    def apply(self, model: torch.nn.Module | Mapping[str, torch.Tensor]) -> None:
        """Copy the weights into a model, or into its tensors by name. The model must not run meanwhile.

        :raises TensorMismatchError: a name or shape differs. The model is unchanged.
        """
        follower = self._follower
        with follower._lock:
            # FSDP2 can't make its state_dict in inference mode. But a model that was built in inference mode
            # can be changed only in that mode.
            with torch.inference_mode(False):
                targets = unwrapped(model.state_dict() if isinstance(model, torch.nn.Module) else model)
            with torch.inference_mode():
                pairs = _pairs(targets, self)
                # If a copy fails, the model is a mixture of two versions.
                follower.version = follower.id = None
                for target, source in pairs:
                    target.copy_(source)
            follower.version = self.version
            follower.id = self.id


def _pairs(targets: Mapping[str, torch.Tensor], update: Update) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """Return each of the model's tensors or shards with what to copy into it, tied ones once."""
    sources = update.state_dict()
    aliases = update._staged.aliases
    used_names = {aliases.get(name, name) for name in targets}
    faults = [
        f"{name} is in the published weights, but not in the model"
        for name in sources
        if aliases.get(name, name) not in used_names
    ][:5]
    pairs = {}
    for name, target in targets.items():
        if name not in sources:
            faults.append(f"{name} is in the model, but not in the published weights")
        elif target.is_meta:
            faults.append(f"{name} is on the meta device")
        elif sources[name].shape != target.shape:
            published_shape = list(sources[name].shape)
            faults.append(f"{name} is {published_shape} in the version, {list(target.shape)} in the model")
        else:
            source = sources[name]
            piece = piece_of(name, target, target.dtype)
            shard = local_tensor(target)
            box = tuple(
                slice(offset, offset + size) for offset, size in zip(piece.offsets, piece.sizes, strict=True)
            )
            if shard.numel():
                # Tied tensors have the same source and the same memory, and so the same key.
                pairs[id(source), shard.data_ptr() or id(shard)] = copyable(shard, source[box])
    if faults:
        fix = "apply the update to a model of the published architecture, with no tensors on the meta device."
        raise TensorMismatchError(what=f"the model (version {update.version})", fix=fix, evidence=faults[:10])
    return list(pairs.values())
