"""Stands in for the agents of a trial's mirror. Each rank is a node, and the next rank's node is its holder.

The rank's own thread does the copying, between two steps, so that a seed fixes how far a copy has got.
"""

import contextlib
import os
import socket

from cw_snapshot.same_step.control import RankControl
from cw_snapshot.same_step.slot import NO_STAMP, STAMP_BYTES, read_stamp


class TrialAgent:
    """:param lag: the number of steps for which a copy is under way."""

    def __init__(self, hook, folder, rank, world, lag):
        self._control, self._lag = RankControl(hook), lag
        self._own = [folder / f"slot.{rank}.{rank}.{number}" for number in range(2)]
        self._held = [folder / f"slot.{(rank + 1) % world}.{rank}.{number}" for number in range(2)]
        self._channel, self._work = None, self._serve()
        next_step = hook.log.next_step

        def then_work():
            next_step()
            next(self._work)

        hook.log.next_step = then_work

    def _serve(self):
        while True:
            status = self._control.on_status([]).get("mirror", {})
            if status.get("slot_bytes") and not status["attached"] and not self._control.hook.ban:
                self._attach(status["slot_bytes"])
            with contextlib.suppress(BlockingIOError, ConnectionError):
                while self._channel and (message := self._channel.recv(1, socket.MSG_DONTWAIT)):
                    yield from self._copy(message[0])
            yield

    def _attach(self, size):
        self._channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        for path in (*self._own, *self._held):
            path.touch()
            os.truncate(path, size)
        with theirs, self._own[0].open("r+b") as first, self._own[1].open("r+b") as second:
            self._control.on_mirror([theirs, first, second])

    def _copy(self, number):
        with self._own[number].open("rb", 0) as own, self._held[number].open("r+b", 0) as held:
            stamp, body = own.read(STAMP_BYTES), own.read()
            if held.read(STAMP_BYTES) != stamp:
                os.pwrite(held.fileno(), NO_STAMP, 0)
                held.write(body[: len(body) // 2])
                yield from [None] * self._lag
                held.write(body[len(body) // 2 :])
                os.pwrite(held.fileno(), stamp, 0)
        self._channel.send(stamp)


def surviving_slots(folder, dead):
    """Return the whole slots of the living nodes, by their stamps."""
    found = {}
    for path in folder.glob("slot.*"):
        with path.open("rb") as file:
            if int(path.name.split(".")[1]) not in dead and (stamp := read_stamp(file.fileno())):
                found[stamp] = path
    return found
