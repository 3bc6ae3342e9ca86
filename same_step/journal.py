"""A rank's records of its steps, and the gate at which a rank on another node gets a copy of each."""

from __future__ import annotations

import pickle
import zlib
from array import array
from collections import deque
from collections.abc import Sequence
from itertools import chain, repeat
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from .plan import JournalSummary, neighbours, nodes_of

MOST_BYTES = 256 << 20
_REPORTED_STEPS = 2
"""A journal is at most one step ahead of a plan's target."""
_FIRST_MESSAGE_BYTES = 1 << 20
_FIRST, _REST, _VOTE = range(3)
"""The tags of messages."""
_PRIME = (1 << 53) - 111
"""Fingerprints stay below this, so that every reader of JSON keeps them exact."""


class StepRecord(NamedTuple):
    """All that is needed to skip one step of one rank."""

    stops: list[tuple[int, str]]
    """Steps that can't be skipped, and why: this one, or an earlier one whose result the script keeps."""
    fingerprints: Sequence[int]
    """The gate folds the earlier steps' into them. Empty if the step was interrupted before its gate."""
    notes: bytes
    buffers: list[bytes]

    @property
    def size(self) -> int:
        return len(self.notes) + sum(map(len, self.buffers)) + 8 * len(self.fingerprints)


class StepJournal:
    """One rank's records since the last snapshot, up to `MOST_BYTES`. Only the main thread changes them."""

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.records: dict[int, StepRecord] = {}
        self.needed_from = 0
        """Records of earlier steps are dropped when the next one is added."""
        self.stops: deque[tuple[int, str]] = deque(maxlen=_REPORTED_STEPS + 1)
        self.bytes = 0

    def add(self, step: int, record: StepRecord) -> None:
        self.records[step] = record
        self.bytes += record.size
        self.stops.extend(stop for stop in sorted(record.stops) if not self.stops or stop > self.stops[-1])
        while len(self.records) > _REPORTED_STEPS:
            oldest = next(iter(self.records))
            if self.bytes <= MOST_BYTES and oldest >= self.needed_from:
                break
            self.bytes -= self.records.pop(oldest).size

    def summary(self) -> JournalSummary:
        records = sorted(self.records.copy().items())
        stops = [*self.stops, *((step - 1, "the journal begins after it") for step, _ in records[:1])]
        prints = [(step, list(record.fingerprints)) for step, record in records[-_REPORTED_STEPS:]]
        return {"rank": self.rank, "stops": stops, "fingerprints": prints}


class StepGate:
    """Invariant: no rank changes its weights for a step before every rank's record of it is on a second node.

    Each rank sends its record to a rank on the next node. All ranks must create this together.
    """

    def __init__(self) -> None:
        rank, self.world = dist.get_rank(), dist.get_world_size()
        self._group = dist.new_group(backend="gloo")
        places = [torch.zeros(2, dtype=torch.int64, device="cpu") for _ in range(self.world)]
        dist.all_gather(places, torch.tensor(_place(), device="cpu"), self._group)
        self._next, self._previous = neighbours(nodes_of([one.tolist() for one in places]), rank)
        self.own, self.mirrored = StepJournal(rank), StepJournal(self._previous)
        self._received, self._votes = bytearray(_FIRST_MESSAGE_BYTES), array("q", [0, 0])
        self._inbox = _as_tensor(self._received)
        self._own_vote, self._other_vote = _as_tensor(self._votes).chunk(2)

    def pass_through(self, step: int, record: StepRecord, plan: int) -> int:
        """Mirror the record and wait for all ranks. Return the number `plan` if all have passed it, or 0."""
        earlier = self.own.records[step - 1].fingerprints if step - 1 in self.own.records else ()
        pairs = zip(chain(earlier, repeat(0)), record.fingerprints)
        record = record._replace(fingerprints=array("q", [(31 * old + new) % _PRIME for old, new in pairs]))
        self.mirror({step: record})
        return self._vote(plan)

    def _vote(self, plan: int) -> int:
        """A dissemination barrier, of log2(ranks) rounds. gloo's all-reduce is a ring, of twice the ranks."""
        rank, distance = self.own.rank, 1
        while distance < self.world:
            self._votes[0] = plan
            sending = self._group.send([self._own_vote], (rank + distance) % self.world, _VOTE)
            self._group.recv([self._other_vote], (rank - distance) % self.world, _VOTE).wait()
            sending.wait()
            plan, distance = plan if self._votes[1] == plan else 0, 2 * distance
        return plan

    def mirror(self, records: dict[int, StepRecord]) -> None:
        """Add records to the journal and to its copy. All ranks must call this together."""
        for step, record in records.items():
            self.own.add(step, record)
        for step, record in pickle.loads(self._exchange(pickle.dumps(records))).items():  # noqa: S301
            self.mirrored.add(step, record)

    def _exchange(self, data: bytes) -> bytearray:
        """Send bytes to the next node, and return those from the previous one.

        Most records fit the first message, which begins with their length: gloo fills a part of a buffer.
        """
        outgoing = memoryview(bytearray(len(data).to_bytes(8, "little") + data))
        parts = (_FIRST, outgoing[:_FIRST_MESSAGE_BYTES]), (_REST, outgoing[_FIRST_MESSAGE_BYTES:])
        sending = [self._group.send([_as_tensor(part)], self._next, tag) for tag, part in parts if part]
        self._group.recv([self._inbox], self._previous, _FIRST).wait()
        end = 8 + int.from_bytes(self._received[:8], "little")
        received = self._received[8:end]
        if end > _FIRST_MESSAGE_BYTES:
            rest = bytearray(end - _FIRST_MESSAGE_BYTES)
            self._group.recv([_as_tensor(rest)], self._previous, _REST).wait()
            received += rest
        for one in sending:
            one.wait()
        return received


def _as_tensor(memory: Any) -> torch.Tensor:
    return torch.frombuffer(memory, dtype=torch.uint8)


def _place() -> tuple[int, int]:
    """Return a number for this rank's machine, and one for its network namespace."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_bytes()
    return zlib.crc32(boot), Path("/proc/self/ns/net").stat().st_ino
