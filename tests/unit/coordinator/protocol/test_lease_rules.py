"""Real witnesses and the guards' rule, on a simulated network with clocks that disagree."""

from __future__ import annotations

import heapq
import math
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.node import lease_witness
from cw_snapshot.coordinator.node.lease_witness import LeaseWitness, lease_state_of
from cw_snapshot.coordinator.protocol import lease_renewals, lease_rules
from cw_snapshot.coordinator.protocol.lease_renewals import ASK, GRANT, Renewal
from cw_snapshot.coordinator.protocol.lease_rules import Lease, LeaseState, majority

TERM = 100.0


@dataclass
class Guard:
    lease: Lease
    name: str
    rate: float
    granted: dict[str, float] = field(default_factory=dict)
    dies: float = -math.inf
    """In true time; infinitely early until its tree runs."""


class World:
    def __init__(self, seed: int, patch: pytest.MonkeyPatch, folder: Path) -> None:
        self.random, self.folder = random.Random(seed), folder  # noqa: S311
        self.time = self.clock = 1.0
        self.events: list[tuple[float, int, Callable[[], Any]]] = []
        self.numbers = count(1)
        disk: dict[Path, Any] = {}
        patch.setattr(lease_renewals, "now", lambda: self.clock)
        patch.setattr(lease_witness, "write_json", disk.__setitem__)
        patch.setattr(lease_witness, "read_json", disk.get)
        patch.setattr(lease_witness, "make_private_dir", lambda _: None)
        self.rates = {f"w{n}": self.random.uniform(0.996, 1.004) for n in range(self.random.randint(3, 5))}
        self.witnesses: dict[str, LeaseWitness] = {}
        self.origins: dict[str, float] = {}
        self.away: set[str] = set()
        self.loss = self.random.choice([0, 0.1, 0.3])
        self.guards: list[Guard] = []
        self.seen: Counter[str] = Counter()
        for name in self.rates:
            self.reboot(name)

    def after(self, delay: float, event: Callable[[], Any]) -> None:
        heapq.heappush(self.events, (self.time + delay, next(self.numbers), event))

    def run(self, until: float) -> None:
        while self.events and self.events[0][0] < until:
            self.time, _, event = heapq.heappop(self.events)
            event()

    def send(self, witness: str, event: Callable[[], Any]) -> None:
        if witness not in self.away and self.random.random() >= self.loss:
            self.after(self.random.expovariate(10), event)
        if self.random.random() < 0.1:  # late, doubled or replayed
            self.after(self.random.uniform(0, 2 * TERM), event)

    def at(self, name: str) -> LeaseWitness:
        self.clock = (self.time - self.origins[name]) * self.rates[name]
        return self.witnesses[name]

    def reboot(self, name: str) -> None:
        self.origins[name], self.clock = self.time, 0
        self.witnesses[name] = LeaseWitness(name, self.folder / name)
        self.at(name).answer({"job": "j"})

    def cut(self, most: int) -> None:
        self.away = set(self.random.sample(list(self.rates), self.random.randint(0, most)))

    def restore(self) -> None:
        """A reckless one: always incarnation 1, and its guards start whatever the witnesses say."""
        serial = next(self.numbers)
        lease = Lease("j", serial, 1, "", 1, TERM, dict.fromkeys(self.rates, ""), f"{serial:08x}", True)
        self.tell({"admit": asdict(lease), "gone": []}, lambda *_: None)
        self.guards.append(Guard(lease, str(serial), self.random.uniform(0.996, 1.004)))
        self.after(1, partial(self.renew, self.guards[-1], self.time + TERM / 4))

    def tell(self, question: dict[str, Any], hear: Callable[[str, Any], None]) -> None:
        def arrive(name: str) -> None:
            self.send(name, partial(hear, name, self.at(name).answer({"job": "j", **question})))

        for name in self.rates:
            self.send(name, partial(arrive, name))

    def renew(self, guard: Guard, patience: float) -> None:
        def arrive(name: str, datagram: bytes) -> None:
            if reply := self.at(name).renew([datagram])[0]:
                self.send(name, partial(self.granted, guard, reply))

        if self.time < max(guard.dies, patience):
            for name in self.rates:
                request = Renewal("j", guard.lease.serial, guard.name, 0, "n", name, self.time * guard.rate)
                self.send(name, partial(arrive, name, request.signed(ASK, guard.lease.key)))
            self.after(TERM / 10, partial(self.renew, guard, patience))

    def granted(self, guard: Guard, datagram: bytes) -> None:
        grant = lease_renewals.verify_renewal(datagram, GRANT, lambda _: guard.lease.key)
        assert grant
        guard.granted[grant.witness] = max(grant.sent, guard.granted.get(grant.witness, 0))
        dies = guard.lease.deadline(guard.granted) / guard.rate
        if dies > self.time and not 0 < guard.dies < self.time:
            self.seen["runs"] += guard.dies < 0
            guard.dies = dies
            assert sum(one.dies > self.time for one in self.guards) == 1, "two copies"

    def catch_up(self) -> None:
        """Send the newest lease that a witness has to those that have missed it, as `send_missed_lease` does.
        A reckless one: it fences before it knows that the lease has won.
        """
        known = [self.book_of(name).current for name in self.rates]
        lease = max(filter(None, known), key=lambda lease: lease.serial, default=None)
        books: dict[str, LeaseState] = {}

        def hear(name: str, answer: Any) -> None:
            books[name] = lease_state_of(answer["book"])
            is_proof = sum(book.renews_only(lease) for book in books.values()) >= majority(self.rates)
            if is_proof and (gone := [g for book in books.values() for g in book.guards_before(lease)]):
                self.seen["catch-ups"] += 1
                self.tell({"admit": asdict(lease), "gone": gone}, lambda *_: None)

        if lease:
            self.tell({"fence": lease.serial - 1}, hear)

    def book_of(self, name: str) -> LeaseState:
        return lease_state_of(self.at(name).answer({"job": "j"})["book"])

    def withdraw(self) -> None:
        """The newest restore fails. It withdraws its lease only once its tree is known not to run."""
        self.guards[-1].dies = 0.5
        self.tell({"withdraw": self.guards[-1].lease.serial}, lambda *_: None)

    def recover(self) -> None:
        guard, left = max(self.guards, key=lambda one: one.dies), {}

        def proven() -> None:
            assert guard.dies <= self.time, "it has outlived its fence"
            self.seen["proofs"] += 1
            for _ in range(2):
                self.after(self.random.random(), self.restore)

        def hear(name: str, answer: Any) -> None:
            if name not in left:
                left[name] = lease_state_of(answer["book"]).seconds_left(answer["silence"]).get(guard.name, 0)
                if len(left) == majority(self.rates):
                    self.after(max(left.values()) / 1.004, proven)

        self.tell({"fence": guard.lease.serial}, hear)


def storms(patch: pytest.MonkeyPatch, folder: Path, *more: Callable[[World], None]) -> Counter[str]:
    seen: Counter[str] = Counter()
    for seed in range(60):
        world = World(seed, patch, folder)
        world.restore()
        reboots = [partial(world.reboot, name) for name in world.rates]
        others = [partial(event, world) for event in more]
        for event in [world.restore, world.recover, partial(world.cut, 3), *reboots, *others] * 3:
            world.after(world.random.uniform(0, 7 * TERM), event)
        world.run(9 * TERM)
        seen += world.seen
    return seen


def test_there_are_never_two_copies(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    seen = storms(monkeypatch, tmp_path)
    assert seen["runs"] > 80 and seen["proofs"] > 40


def restore_and_catch_up(world: World) -> None:
    world.restore()
    world.after(2, world.catch_up)
    world.after(3, world.restore)


def miss_a_recovery(world: World) -> None:
    name = world.random.choice(list(world.rates))
    world.away = {name}
    world.recover()
    for event in (partial(world.reboot, name), partial(world.cut, 0), world.catch_up):
        world.after(1.2 * TERM, event)


CATCH_UPS = (World.catch_up, miss_a_recovery, restore_and_catch_up, World.withdraw)


def test_a_witness_may_catch_up_without_waiting(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    seen = storms(monkeypatch, tmp_path, *CATCH_UPS)
    assert seen["runs"] > 60 and seen["catch-ups"] > 20


def test_but_only_with_a_lease_that_has_won(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(LeaseState, "renews_only", lambda *_: True)
    with pytest.raises(AssertionError, match=r"two copies|outlived"):
        storms(monkeypatch, tmp_path, *CATCH_UPS)


@pytest.mark.parametrize(
    "mistake",
    [
        (lease_rules, "DRIFT", 1.0),
        (lease_rules, "majority", lambda witnesses: len(witnesses) // 2),
        (LeaseState, "fence", lambda book, _: book),
        (LeaseState, "admit", lambda book, lease, *_: LeaseState((lease,), book.holders, book.fenced)),
    ],
    ids=lambda mistake: mistake[1],
)
def test_the_simulation_finds_mistakes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, mistake: Any) -> None:
    monkeypatch.setattr(*mistake)
    with pytest.raises(AssertionError, match=r"two copies|outlived"):
        storms(monkeypatch, tmp_path)


def test_no_minority_restart_or_rival_ends_a_job(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for seed in range(10):
        world = World(seed, monkeypatch, tmp_path)
        world.loss = 0
        world.restore()
        cut = partial(world.cut, (len(world.rates) - 1) // 2)
        for event in [cut, *(partial(world.reboot, name) for name in world.rates)] * 4:
            world.after(world.random.uniform(TERM, 8 * TERM), event)
        world.after(TERM / 2, world.restore)
        world.run(9 * TERM)
        assert world.guards[0].dies > 9 * TERM
