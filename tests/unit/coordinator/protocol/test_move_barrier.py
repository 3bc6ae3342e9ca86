"""A moved tree lives exactly once: messages are lost, doubled and reordered, and everybody may die."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from cw_snapshot.coordinator.protocol.barrier import (
    MIGRATION,
    Barrier,
    BarrierOutcome,
    BarrierParticipant,
    Phase,
    PhaseCommand,
    Vote,
)

MEMBERS = ("decider", "destination", "source", "other source", "staying")


class World:
    """Members as their workers, guards and agents act, and the decider's write-once verdict."""

    def __init__(self, seed, barrier=Barrier, member=BarrierParticipant):
        self.dice = random.Random(seed)  # noqa: S311
        self.barrier = barrier(7, MEMBERS, MIGRATION)
        self.members = {name: member(7, name, MIGRATION) for name in MEMBERS}
        self.verdict = None
        self.obeyed = {}
        self.promised, self.asking, self.dead = set(), set(), set()
        self.doing = {}
        self.wire = []
        self.tell(self.barrier.begin())

    def tell(self, phase):
        if phase is not None and "coordinator" not in self.dead:
            self.wire += [(name, PhaseCommand(7, phase)) for name in MEMBERS]

    def obey(self, name, verdict):
        assert self.obeyed.setdefault(name, verdict) == verdict
        assert len(set(self.obeyed.values())) == 1, f"twice or not at all: {self.obeyed}"
        assert verdict == "ended" or self.verdict == "went", "acted before it was written down"

    def react(self, name, *reactions):
        for reaction in filter(None, reactions):
            if isinstance(reaction, Vote):
                self.wire.append(("coordinator", reaction))
            elif reaction.phase is Phase.ABORT:
                self.obey(name, "ended")
            elif reaction.phase is Phase.SETTLE:
                self.asking.add(name)
            else:
                self.doing[name] = reaction.phase

    def deliver(self):
        if self.wire:
            at = self.dice.randrange(len(self.wire))
            name, message = self.wire[at] if self.dice.random() < 0.1 else self.wire.pop(at)
            if name == "coordinator":
                self.tell(self.barrier.vote(message))
            elif name not in self.dead:
                self.react(name, self.members[name].command(message))

    def work(self, why_not=""):
        if self.doing:
            name = self.dice.choice(sorted(self.doing))
            phase = self.doing.pop(name)
            if phase is Phase.YIELD:
                self.promised.add(name)
            elif phase is Phase.WENT and name == "decider":  # a failure may come after the write
                self.verdict = self.verdict or "went"
                why_not = why_not or ("" if self.verdict == "went" else "somebody asked first")
            elif phase is Phase.SWITCH:
                self.obey(name, "went")
            self.react(name, *self.members[name].done(phase, why_not))

    def ask(self):
        if self.asking:
            name = self.dice.choice(sorted(self.asking))
            self.asking.remove(name)
            self.verdict = self.verdict or "ended"
            self.obey(name, self.verdict)

    def mishap(self):
        name = self.dice.choice(MEMBERS)
        match self.dice.randrange(6):
            case 0 if self.wire:
                self.wire.pop(self.dice.randrange(len(self.wire)))
            case 1:
                self.tell(self.barrier.fail("no answer in time"))
            case 2:
                self.dead.add("coordinator")
            case 3:
                self.work("it failed")
            case 4 if name not in self.dead:
                self.react(name, self.members[name].lose_coordinator("its deadline"))
            case 5:
                self.dead.add(name)
                self.doing.pop(name, None)
                self.asking.add(name) if name in self.promised else self.obey(name, "ended")

    def run(self):
        troubled = MIGRATION[self.dice.randrange(len(MIGRATION)) :]
        while self.wire or self.doing:
            self.dice.choice([self.deliver, self.deliver, self.work, self.ask])()
            if self.barrier.phase in troubled and self.dice.random() < 0.05:
                self.mishap()
        for name in sorted(set(MEMBERS) - self.dead):
            self.react(name, self.members[name].lose_coordinator("its deadline"))
        while self.asking:
            self.ask()
        assert set(self.obeyed) == set(MEMBERS), "somebody stays paused"
        return self.barrier.outcome, self.obeyed["source"]


def test_all_members_obey_one_verdict():
    seen = Counter(World(seed).run() for seed in range(2000))
    assert set(seen) == {
        (BarrierOutcome.DONE, "went"),
        (BarrierOutcome.ABORTED, "ended"),
        *((outcome, verdict) for outcome in (BarrierOutcome.IN_DOUBT, None) for verdict in ("went", "ended")),
    }


class AbortsLate(Barrier):
    def fail(self, why):
        return super().fail(why) and Phase.ABORT


class ResumesAlone(BarrierParticipant):
    def lose_coordinator(self, why):
        return self._end(why, aborted=True)


@pytest.mark.parametrize("wrong", [{"barrier": AbortsLate}, {"member": ResumesAlone}])
def test_the_rules_of_a_take_would_not_do(wrong):
    with pytest.raises(AssertionError):
        for seed in range(2000):
            World(seed, **wrong).run()
