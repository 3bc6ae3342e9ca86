"""Lets the ranks of a Trainer act together, although each node may see another output_dir."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any, TypeVar

import torch.distributed as dist

from cw_snapshot.errors import UsageError

_Answer = TypeVar("_Answer")


class TrainerRanks:
    """:param wait_for_save: returns when no save uses the group any more."""

    def __init__(self, trainer: Any, wait_for_save: Callable[[], None]) -> None:
        self._trainer = trainer
        self._wait_for_save = wait_for_save
        self.group = None
        if trainer.args.world_size > 1:
            # The saves' collectives run beside the training's, so they need a group of their own.
            self.group = dist.new_group(backend="gloo", timeout=timedelta(seconds=trainer.args.ddp_timeout))

    @property
    def output_dir(self) -> Path:
        return Path(self._trainer.args.output_dir).absolute()

    @property
    def is_first_of_node(self) -> bool:
        return 0 in (self._trainer.args.local_process_index, self._trainer.args.process_index)

    def barrier(self) -> None:
        if self.group is not None:
            dist.barrier(self.group)

    def from_rank_0(self, decide: Callable[[], _Answer]) -> _Answer:
        """Wait for the last save, and return rank 0's answer on all ranks. All raise if rank 0 does."""
        self._wait_for_save()
        if self.group is None:
            return decide()
        message: list[Any] = [None, None]  # the answer, and the text of an error
        try:
            if self._trainer.args.process_index == 0:
                message = [decide(), None]
        except Exception as error:
            message = [None, f"{type(error).__name__}: {error}"]
            raise
        finally:
            dist.broadcast_object_list(message, 0, self.group)
        answer: _Answer
        answer, error_text = message
        if error_text:
            raise UsageError(what=f"Rank 0 has stopped with {error_text}")
        return answer
