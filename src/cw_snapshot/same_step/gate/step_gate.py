"""The gate: a barrier of all ranks before each optimizer step.

There each rank sends its record of the step to a rank on another node, so that the record survives its death.
`StepGate.mirror` and `mirrored` are about these copies of records. They are unrelated to `mirror/`.

The barrier's messages also carry the number of the request that each rank is ready for, and its `StepVotes`.
The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import math
import os
import pickle
import struct
import time
from array import array
from collections import deque
from itertools import chain, repeat
from typing import NamedTuple

import torch.distributed as dist

from ..journal import StepJournal, StepRecord
from .links import GateOffError
from .rendezvous import Peers, Rendezvous, distances

PATIENCE_VARIABLE = "CWSNAP_SAME_STEP_GATE_S"
_PATIENCE_IN_STEPS = 10
_LEAST_PATIENCE = 10.0
_MOST_PATIENCE = 120.0
"""Seconds. A job whose ranks don't all step stands still so long, once. This is far below NCCL's timeout."""
_VOTE = struct.Struct("<qqqqq")
"""A barrier message: the step, its optimizer, and the request's number and the votes as combined so far."""
_UNEQUAL = -1
"""Replaces the digest of collectives once two ranks' digests have differed."""
_UNEVEN = "a collective reads weights, gradients or activations on some ranks only"
NOT_READY = -1
"""A rank's vote against a new version of the mirror. It is lower than any other vote."""
_PRIME = (1 << 53) - 111
"""Fingerprints stay below this, so that every reader of JSON keeps them exact."""


class StepVotes(NamedTuple):
    """What a rank tells all others about a step."""

    optimizer: int
    """The position of the optimizer that steps, which must be the same on all ranks."""
    mirror: int
    """Whether the mirror may make a new version (`RankMirror.vote`). The lowest vote wins."""
    collectives: int
    """A digest of the collectives that a replay would skip. Unequal digests make the step a stop."""


_NO_VOTES = StepVotes(optimizer=0, mirror=NOT_READY, collectives=0)


class StepGate:
    """One rank's side of the gate, with its own journal and its copy of another rank's.

    Invariant: no rank changes its weights for a step before every rank's record of it is on a second node,
    unless its gate is off. A gate is off for good once the ranks have failed to meet.
    """

    def __init__(self) -> None:
        rank = dist.get_rank()
        self.world = dist.get_world_size()
        self.own = StepJournal(rank)
        self.mirrored = StepJournal(rank)
        """The copy of a peer's journal. It gets that peer's rank once the ranks are connected."""
        self.off = ""
        """Why the gate is off. Records then go only into the rank's own journal."""
        self.lowest_mirror_vote = NOT_READY
        """The outcome of the last gate. `NOT_READY` if the ranks have not met there."""
        self._peers: Peers | None = None
        self._passed_at: deque[float] = deque(maxlen=4)
        try:
            self._peers = Rendezvous(rank, self.world).connect()
            self.mirrored.rank = self._peers.previous
        except Exception as error:
            self.off = str(error) or repr(error)

    @property
    def has_older_hooks(self) -> bool:
        """Whether some rank may run an older release's hook, which has revision 0.

        All ranks must then do as that hook does: sample fingerprints from consecutive slices, and allow no
        rounding differences in a replay.
        """
        return not (self._peers and self._peers.revision)

    def pass_through(self, step: int, record: StepRecord, number: int, votes: StepVotes) -> int:
        """Send the record to a peer and wait for all ranks. Return `number` if all have the same, or 0.

        :param number: identifies the replay or comparison that this rank is ready for; 0 for none.
        """
        # Fold in the previous step's fingerprints, so that a difference between ranks stays once it was seen.
        earlier = self.own.records[step - 1].fingerprints if step - 1 in self.own.records else ()
        pairs = zip(chain(earlier, repeat(0)), record.fingerprints)
        record = record._replace(fingerprints=array("q", [(31 * old + new) % _PRIME for old, new in pairs]))
        agreed_number = self.mirror({step: record}, self._patience(), number, votes)
        self._passed_at.append(time.monotonic())
        return agreed_number

    def mirror(
        self,
        records: dict[int, StepRecord],
        patience: float = math.inf,
        number: int = 0,
        votes: StepVotes = _NO_VOTES,
    ) -> int:
        """Add records to the journal and to its copy, and vote as `pass_through` does. All ranks must call
        this together.
        """
        for step, record in records.items():
            self.own.add(step, record)
        self.lowest_mirror_vote = NOT_READY
        if self.off or self._peers is None:
            return 0
        links, next_rank, previous_rank, _ = self._peers
        try:
            links.send(next_rank, pickle.dumps(records))
            for step, record in pickle.loads(links.receive(previous_rank, patience)).items():  # noqa: S301
                self.mirrored.add(step, record)
            return self._vote(max(records), number, votes, patience)
        except GateOffError as error:
            self.turn_off(str(error))
        except SystemExit:  # from a signal handler
            links.dying = True
            self.off = "the rank is exiting"
            raise
        except BaseException as error:
            # After an interrupted exchange the ranks would take each other's messages for later ones.
            self.turn_off(
                f"{type(error).__name__} was raised on rank {self.own.rank}, "
                "in the ranks' exchange before the optimizer's step"
            )
            raise
        return 0

    def turn_off(self, why: str) -> None:
        self.off = self.off or why
        if self._peers:
            self._peers.links.turn_off(why)

    def _vote(self, step: int, number: int, votes: StepVotes, patience: float) -> int:
        """Wait for all ranks, and combine their votes. Return `number` if all have sent the same, or 0.

        This is a dissemination barrier: in each of log2(ranks) rounds, a rank passes on all it has heard.
        """
        assert self._peers
        links = self._peers.links
        rank = self.own.rank
        optimizer, mirror_vote, digest = votes
        for distance in distances(self.world):
            sender = (rank - distance) % self.world
            receiver = (rank + distance) % self.world
            links.send(receiver, _VOTE.pack(step, optimizer, number, mirror_vote, digest))
            peer_step, peer_optimizer, peer_number, peer_mirror_vote, peer_digest = _VOTE.unpack(
                links.receive(sender, patience)
            )
            if (peer_step, peer_optimizer) != (step, optimizer):
                raise GateOffError(f"the ranks {sender} and {rank} call different optimizers")
            number = number if peer_number == number else 0
            mirror_vote = min(mirror_vote, peer_mirror_vote)
            digest = digest if peer_digest == digest else _UNEQUAL
        self._record_outcome(step, mirror_vote, digest)
        return number

    def _record_outcome(self, step: int, mirror_vote: int, digest: int) -> None:
        """Given the combined votes of all ranks, note whether the step is a stop or gets a version."""
        if digest == _UNEQUAL:
            # The records are sent by now, so only the rank's own journal gets this stop. That is enough: a
            # plan's target is a step whose gate a survivor has passed, and so that survivor has the stop too.
            mirror_vote = NOT_READY
            if all(stop_step != step for stop_step, _ in self.own.stops):
                self.own.stops.append((step, _UNEVEN))
        self.lowest_mirror_vote = mirror_vote
        if mirror_vote != NOT_READY:
            self.own.versions.append(step)
            self.mirrored.versions.append(step)

    def _patience(self) -> float:
        """Return how many seconds to wait for a rank that is alive, but does not come to the gate."""
        setting = os.environ.get(PATIENCE_VARIABLE, "")
        if setting.isdecimal():
            return float(setting)
        times = list(self._passed_at)
        step_seconds = min((later - earlier for earlier, later in zip(times, times[1:])), default=0.0)
        return min(max(_PATIENCE_IN_STEPS * step_seconds, _LEAST_PATIENCE), _MOST_PATIENCE)
