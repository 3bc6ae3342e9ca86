"""The files that callbacks write into a checkpoint's folder.

The Trainer calls `on_save` after its own save, and a callback may then change the weights. So the tensors are
copied before, and the save's thread waits for the callbacks and adds their files. Each becomes a tensor of
bytes, since averaged weights are too large for a manifest.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from cw_snapshot.tensors.errors import HostMemoryError
from cw_snapshot.tensors.host_memory import require_memory
from cw_snapshot.torch._trainer import folders

KEY = "callback_files"
_ROUND_SECONDS = 1.0
"""How often the ranks tell each other whether their callbacks still run."""
_PATIENCE_SECONDS = 600.0
"""How long a save waits for callbacks. One of them may be waiting for the checkpoint to appear."""
_HURRIED_SECONDS = 10.0
"""How long a save still waits once a callback waits for it. Other ranks may be waiting for that callback."""
_log = logging.getLogger("cw_snapshot")


class CallbackFiles:
    """Adds the callbacks' files to one save. It is that save's `LateEntrySource`, on each rank.

    :param stored: the files that the save has already. None on a rank that reads no folder.
    :param unchanging: more entries, which need no copy and so add nothing to the stall.
    """

    def __init__(
        self,
        folder: Path,
        stored: Mapping[str, folders.FileStamp] | None,
        rank: int,
        group: Any,
        unchanging: Mapping[str, Any],
    ) -> None:
        self._unchanging = unchanging
        self._folder = folder
        self._stored = stored
        self._rank = rank
        self._group = group
        self._caller = threading.get_ident()
        self._ready = threading.Event()
        self._deadline = time.monotonic() + _PATIENCE_SECONDS
        self._listed: dict[str, folders.FileStamp] | None = None
        """The folder's files as `collect` has seen them. None until then."""

    def hurry(self) -> None:
        """Stop waiting for this rank's callbacks, because one of them waits for the save."""
        # Only the training's thread would deadlock. Another thread can wait until all callbacks have run.
        if threading.get_ident() == self._caller and not self._ready.is_set():
            self._deadline = time.monotonic() + _HURRIED_SECONDS
            self._ready.set()

    def end(self) -> None:
        """Note that this rank's callbacks have run."""
        listed = self._listed
        self._ready.set()
        late_files = [] if listed is None else list(folders.changed_files(self._folder, since=listed))
        if late_files:
            _log.warning(
                "The repository lacks %s of %s: the save had to go on before a callback wrote it. Put that "
                "callback before those that wait for the checkpoint or take minutes.",
                late_files[0],
                self._folder,
            )

    def collect(self) -> dict[str, Any]:
        """In the save's thread: wait for the callbacks, and return the entries to add to the state."""
        self._wait_for_callbacks()
        names = []
        if self._stored is not None:
            new_files = folders.changed_files(self._folder, since=self._stored)
            self._listed = {**self._stored, **new_files}
            names = list(new_files)
        if self._group is not None:
            # On a shared file system every node sees all files, so leave out those that rank 0 stores.
            message = [names]
            dist.broadcast_object_list(message, 0, self._group)
            (rank0_names,) = message
            if self._rank != 0:
                names = sorted(set(names) - set(rank0_names))

        entries = dict(self._unchanging)
        for name in names:
            path = self._folder / name
            try:
                require_memory(path.stat().st_size, f"a copy of {name}")
                entries[f"{KEY}.{self._rank}.{name}"] = torch.from_numpy(np.fromfile(path, np.uint8))
            except (OSError, HostMemoryError) as error:
                # The tensors are worth saving without it.
                _log.warning("The repository lacks %s, so keep that file for a resume. %s", path, error)
        return entries

    def _wait_for_callbacks(self) -> None:
        """Return on all ranks together, once all callbacks have run or any rank's deadline has passed."""
        while True:
            is_ready = self._ready.wait(_ROUND_SECONDS)
            counts = torch.tensor([int(not is_ready), int(time.monotonic() > self._deadline)], device="cpu")
            if self._group is not None:
                dist.all_reduce(counts, group=self._group)
            running, overdue = counts.tolist()
            if overdue or not running:
                return
