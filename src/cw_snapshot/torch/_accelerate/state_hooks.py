"""The hooks of `accelerator.save_state` and `load_state`, and the files that they exchange.

Each rank's hooks get a temporary folder. A file is stored as a tensor of bytes, `hook_files.RANK.PATH`, since
it may be as large as the model: diffusers' examples keep their averaged weights in this way.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch

from cw_snapshot.tensors.streams import parsing

_PREFIX = "hook_files."


def has_load_hooks(accelerator: Any) -> bool:
    return bool(accelerator._load_model_state_pre_hook)


def run_save_hooks(accelerator: Any) -> dict[str, torch.Tensor]:
    """Call the hooks, and return by key the files that they wrote."""
    hooks = list(accelerator._save_model_state_pre_hook.values())
    if not hooks:
        return {}
    models = list(accelerator._models)
    weights = [model.state_dict() for model in _unsharded_models(accelerator)]
    with _temporary_folder() as folder:
        for hook in hooks:
            hook(models, weights, str(folder))
        root = folder.parent
        paths = [Path(parent, name) for parent, _, names in os.walk(root, followlinks=True) for name in names]
        prefix = f"{_PREFIX}{accelerator.process_index}."
        return {f"{prefix}{path.relative_to(root)}": _contents(path) for path in sorted(paths)}


def file_keys(stored: Iterable[str], rank: int) -> set[str]:
    """Return the keys of the files that the rank's load hooks get.

    Those are all ranks' files, as in a shared folder. Of several with one path, the rank gets its own, or
    else the lowest rank's.
    """
    keys = sorted(key for key in stored if key.startswith(_PREFIX))
    own_keys = [key for key in keys if key.startswith(f"{_PREFIX}{rank}.")]
    # For each path, the key that comes last wins.
    by_path = {_path_of(key): key for key in (*reversed(keys), *own_keys)}
    return set(by_path.values())


def run_load_hooks(accelerator: Any, files: Mapping[str, torch.Tensor]) -> None:
    """Call the hooks with a folder that has these files."""
    models = _unsharded_models(accelerator)
    with _temporary_folder() as folder:
        for key, contents in files.items():
            path = folder.parent / _path_of(key)
            path.parent.mkdir(parents=True, exist_ok=True)
            contents.numpy().tofile(path)
        for hook in list(accelerator._load_model_state_pre_hook.values()):
            hook(models, str(folder))


@contextmanager
def _temporary_folder() -> Iterator[Path]:
    """Yield a folder whose parent is ours too, since a hook may write to a path such as f"{folder}-ema"."""
    # On NFS, a folder can't be removed while one of its files is mapped.
    with tempfile.TemporaryDirectory(prefix="cw-snapshot-", ignore_cleanup_errors=True) as root:
        folder = Path(root, "checkpoint")
        folder.mkdir()
        yield folder


def _unsharded_models(accelerator: Any) -> list[Any]:
    """Return the models whose weights accelerate offers to its hooks."""
    return [] if accelerator.distributed_type.name == "FSDP" else list(accelerator._models)


def _contents(path: Path) -> torch.Tensor:
    """Return the file as a tensor of bytes. It is only mapped, since the save makes a copy of its own."""
    return torch.from_file(str(path), shared=False, size=path.stat().st_size, dtype=torch.uint8, device="cpu")


def _path_of(key: str) -> Path:
    _rank, _, relative_path = key.removeprefix(_PREFIX).partition(".")
    path = Path(relative_path)
    # Whoever can write to the repository chooses the key.
    with parsing(key):
        if path.is_absolute() or ".." in path.parts:
            raise ValueError("a hook's file lies outside its folder")
    return path
