"""A rank's records of its steps, and the gate at which a rank on another node gets a copy of each."""

from __future__ import annotations

import os
import pickle
from typing import NamedTuple

import torch
import torch.distributed as dist

from . import marks
from .plan import JournalSummary

MOST_BYTES = 256 << 20
_COMPARED_STEPS = 64


class StepRecord(NamedTuple):
    """All that is needed to skip one step of one rank."""

    stops: list[tuple[int, str]]
    """Steps that can't be skipped, and why: this one, or an earlier one whose result the script keeps."""
    fingerprints: list[int]
    """Empty if the step was interrupted before its gate."""
    notes: bytes
    buffers: list[bytes]

    @property
    def size(self) -> int:
        return len(self.notes) + sum(map(len, self.buffers)) + 32 * len(self.fingerprints)


class StepJournal:
    """The newest records of one rank, up to `MOST_BYTES`."""

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.records: dict[int, StepRecord] = {}
        self._bytes = 0

    def add(self, step: int, record: StepRecord) -> None:
        self.records[step] = record
        self._bytes += record.size
        while self._bytes > MOST_BYTES and len(self.records) > 1:
            self._bytes -= self.records.pop(next(iter(self.records))).size

    def summary(self) -> JournalSummary:
        records = sorted(dict(self.records).items())
        stops = [stop for _, record in records for stop in record.stops]
        stops += [(step - 1, "the journal does not reach back to it") for step, _ in records[:1]]
        prints = [(step, record.fingerprints) for step, record in records[-_COMPARED_STEPS:]]
        return {"rank": self.rank, "stops": stops, "fingerprints": prints}


class StepGate:
    """Invariant: no rank changes its weights for a step before every rank's record of it is on a second node.

    Each rank sends its record to the rank in the same place on the next node. All ranks must create this
    together.
    """

    def __init__(self) -> None:
        rank, world = dist.get_rank(), dist.get_world_size()
        per_node = int(os.environ.get("LOCAL_WORLD_SIZE", "1")) % world or 1
        self._next, self._previous = (rank + per_node) % world, (rank - per_node) % world
        self._group = dist.new_group(backend="gloo")
        self.own, self.mirrored = StepJournal(rank), StepJournal(self._previous)

    def pass_through(self, step: int, record: StepRecord, plan: int) -> int:
        """Mirror the record and wait for all ranks. Return the number `plan` if all have passed it, or 0."""
        self.own.add(step, record)
        data = torch.frombuffer(bytearray(pickle.dumps(record)), dtype=torch.uint8)
        size = self._exchange(torch.tensor([len(data)]), torch.tensor([0]))
        received = self._exchange(data, torch.empty(int(size), dtype=torch.uint8))
        self.mirrored.add(step, pickle.loads(marks.bytes_of(received)))  # noqa: S301 - from this job
        votes = torch.tensor([plan, -plan])
        dist.all_reduce(votes, dist.ReduceOp.MIN, group=self._group)
        return plan if int(votes.sum()) == 0 else 0

    def _exchange(self, outgoing: torch.Tensor, incoming: torch.Tensor) -> torch.Tensor:
        receiving = dist.irecv(incoming, self._previous, self._group)
        dist.send(outgoing, self._next, self._group)
        receiving.wait()
        return incoming
