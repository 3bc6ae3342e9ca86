"""Finding the future of a background save from within the thread in which DCP runs that save.

DCP tells a writer neither that a save has ended nor that it has failed in a planner, in a collective or on
another rank. Only the save's future does, and the thread pool's frame is the one place that has it.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch.distributed.checkpoint import CheckpointException

from cw_snapshot.storage.errors import PrunedMeanwhileError

_DCP = "torch.distributed.checkpoint"
_REPETITIONS = 2


@dataclass(frozen=True)
class BackgroundSave:
    """A save that a thread pool is running for DCP."""

    future: Future[Any]
    run: Callable[[], Any]
    """Runs the whole save, with DCP's collectives."""
    in_own_pool: bool
    """Whether the pool is certainly DCP's. Before torch 2.9, DCP's can't be told from a user's pool that runs
    `dcp.save`."""

    def follow(self, before_repeat: Callable[[], None], on_failure: Callable[[BaseException], None]) -> None:
        """Repeat the save if a prune has taken its data, and report a failure before the future has it.

        That happens to a job that was restored long after its take. DCP gives all ranks the same error, so
        all repeat the save, and their copies of the state are still in memory.
        """
        future = self.future
        fail = future.set_exception

        def repeat_or_fail(error: BaseException) -> None:
            del future.set_exception
            for _ in range(_REPETITIONS):
                if not was_pruned(error):
                    break
                before_repeat()
                try:
                    metadata = self.run()
                except BaseException as next_error:
                    error = next_error
                else:
                    future.set_result(metadata)
                    return
            on_failure(error)
            fail(error)

        # The pool calls `set_exception` when the save fails. An attribute of the instance intercepts that
        # call.
        future.set_exception = repeat_or_fail  # type: ignore[method-assign, assignment]
        # The interceptor refers to the state's copy. Drop it when the save ends: the future may live on.
        future.add_done_callback(lambda done: vars(done).pop("set_exception", None))


def was_pruned(error: BaseException) -> bool:
    """Return whether a save has failed only because a prune took its data before the commit."""
    failures = error.failures.values() if isinstance(error, CheckpointException) else ()
    return bool(failures) and all(isinstance(cause, PrunedMeanwhileError) for cause, _ in failures)


def background_save() -> BackgroundSave | None:
    """Return the `dcp.async_save` that this thread runs. None if it runs none in a way that we know."""
    frame = inspect.currentframe()
    while frame:
        if frame.f_globals.get("__name__") == "concurrent.futures.thread":
            return _save_of(frame.f_locals.get("self"))
        frame = frame.f_back
    return None


def _save_of(work_item: Any) -> BackgroundSave | None:
    """Return the save that a thread pool's private `_WorkItem` runs, or None if it runs something else."""
    try:
        # Python 3.14 keeps the call in a tuple.
        function, arguments, keywords = (
            work_item.task if hasattr(work_item, "task") else (work_item.fn, work_item.args, work_item.kwargs)
        )
        future = work_item.future
    except (AttributeError, TypeError, ValueError):
        return None
    # Any other function may do more after the save, so its future says nothing about the save.
    module = str(getattr(function, "__module__", ""))
    if not module.startswith(_DCP) or not isinstance(future, Future):
        return None
    run = partial(function, *arguments, **keywords)
    return BackgroundSave(future, run, in_own_pool=not module.endswith(".state_dict_saver"))
