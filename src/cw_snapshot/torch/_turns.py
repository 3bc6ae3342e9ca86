"""One save at a time in a process: two would share the copy's memory, and mix their collectives.

The exception is a save in a signal handler that has interrupted the call of another. That call can't go on
before the handler returns, so the handler's save goes first, with memory of its own.
"""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable

from cw_snapshot.errors import UsageError

_INTERRUPTED_SECONDS = 1.0
"""How long a handler waits for the save that it has interrupted: DCP may have started its thread already."""
_HOLDERS_OF_LOCKS = {
    ("concurrent.futures.thread", "submit"),
    ("cw_snapshot.torch._staging", "_compare_versions"),
}
"""The functions that hold a lock which every save needs, by module and name."""


class Turn:
    """A save's right to run. It belongs to the calling thread until `hand_over`."""

    def __init__(self, turns: TurnQueue) -> None:
        self._turns = turns
        self.caller: int | None = threading.get_ident()
        self.interrupts = False
        """Whether this runs in a signal handler, while the interrupted call has the turn."""
        self.ended = threading.Event()
        self.hurry: Callable[[], None] = lambda: None
        """Called by whoever waits for this save, which may itself be waiting for that caller."""

    def hand_over(self) -> None:
        """Note that another thread goes on with the save, so that the caller can wait for it."""
        self.caller = None

    def end(self) -> None:
        self._turns._end(self)

    def __enter__(self) -> Turn:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()


class TurnQueue:
    """Gives out the turns of one process."""

    def __init__(self) -> None:
        self._holder: dict[None, Turn] = {}
        """The running turn, under the key None. `setdefault` tests and takes it in one step, which no signal
        handler can interrupt."""

    def take(self) -> Turn:
        """Wait until the running save has ended, and return the next turn."""
        _refuse_within_lock()
        turn = Turn(self)
        while True:
            holder = self._holder.setdefault(None, turn)
            if holder is turn:
                return turn
            holder.hurry()
            has_ended = holder.ended.wait(_INTERRUPTED_SECONDS)
            # If this very thread still holds the turn, we are in a signal handler, and would wait for ever.
            if not has_ended and holder.caller == turn.caller:
                turn.interrupts = True
                return turn

    def _end(self, turn: Turn) -> None:
        if self._holder.get(None) is turn:
            del self._holder[None]
        turn.ended.set()


def _refuse_within_lock() -> None:
    """Refuse a save that would deadlock, because this thread's stack has a holder of a lock that it needs."""
    frame = inspect.currentframe()
    while frame:
        if (frame.f_globals.get("__name__"), frame.f_code.co_name) in _HOLDERS_OF_LOCKS:
            raise UsageError(
                what="A signal handler can't save at this instant: the handler has interrupted code "
                "that holds a lock that the save needs. Let the handler set a flag, and save in "
                "the training loop."
            )
        frame = frame.f_back
