"""The rules of leases, which prove that a tree on a silent node is dead. This module does no I/O.

A tree's *lease guard* lets it run only while a majority of *witnesses*, which are agents, renews its lease.
Times are seconds on the clock of the machine that applies the rule.

A renewal lasts for the lease's *term*. A witness *admits* a lease when it accepts it as the job's newest,
*grants* each renewal that a guard asks for, and *fences* a lease when it promises never to renew it again.

Invariant: once a majority of a lease's witnesses has stopped renewing it, none of its guarded trees lives
longer than the largest :meth:`LeaseState.seconds_left` that they report.

The reason: a guard kills its tree one term after it *sent* the last request that a majority granted. That
majority shares a witness with the majority that has stopped renewing. This witness counts the term from when
it *received* the request, or from its own restart. Both are later, so it never reports too little time.

A witness renews only a job's newest lease, and admits a newer one only when each guard that it has ever
renewed has run out or is known to be gone. So the trees of two leases never run at the same time.

There is one shortcut, for a witness that has missed the admission of a new lease. It need not wait for the
guards of earlier leases if a majority of the same witnesses has admitted the new one and fenced all before
it. An earlier guard would need a grant from a member of that majority. But each member has seen its earlier
grants end before it admitted the new lease, and gives no further one.

Each guard asks all witnesses ten times a term, and at least every second. A witness adds 1 % for clock rates
and 0.25 s for the kill. Both sides use CLOCK_BOOTTIME; no clocks are compared.

A restarted witness does not know when it last renewed a guard, and counts from its own start. That lengthens
the wait for a proof, and does not tell when the tree died. If no witness that answers has seen the last
renewal, the job's outage is reported with "at least".
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

SHORTEST_TERM = 2.0
LONGEST_TERM = 3600.0
DRIFT = 1.01
"""The factor by which one machine's clock is assumed to run faster than another's at most, when a witness
computes the end of a lease. NTP slews a clock by at most 0.05 % (adjtimex(2)).
"""
KILL_SECONDS = 0.25
"""The seconds allowed, after a lease has run out, for the kernel to kill its guard, then cw-init, and then
the rest of the tree.
"""
_MAX_LEASES = 4


def majority(witnesses: Collection[str]) -> int:
    return len(witnesses) // 2 + 1


@dataclass(frozen=True, slots=True)
class Lease:
    """Permission for one incarnation of a job to run, which its trees must keep renewing with the
    witnesses.
    """

    job: str
    serial: int
    """The lease's number, which is higher for each newer lease of the job. Incarnation numbers can't order
    leases, because they may repeat.
    """
    incarnation: int
    started: str
    trees: int
    term: float
    witnesses: dict[str, str]
    """The HOST:PORT of each witness's agent, by node. Fixed for the life of the lease."""
    key: str = field(repr=False)
    """The secret that signs this lease's renewals. It also identifies the lease."""
    complete: bool = False
    """True once every tree of the job has a lease guard."""

    def deadline(self, granted: Mapping[str, float]) -> float:
        """Return the time at which a guard must kill its tree.

        :param granted: for each witness, when the guard sent the newest request that it granted.
        """
        times = sorted((granted.get(witness, -math.inf) for witness in self.witnesses), reverse=True)
        return times[majority(self.witnesses) - 1] + self.term


@dataclass(frozen=True, slots=True)
class LeaseHolder:
    """A witness's record of one lease guard whose lease it has renewed. During a migration a tree has two
    guards, on the source and on the destination.
    """

    serial: int
    tree: int
    node: str
    term: float


def remaining(term: float, silence: float) -> float:
    """Return the most seconds for which a tree may still be alive, if its lease lasts `term` seconds and was
    last renewed `silence` seconds ago.
    """
    return max(0.0, term * DRIFT + KILL_SECONDS - silence)


@dataclass(frozen=True, slots=True)
class LeaseState:
    """What a witness knows of one job's leases. A change must be on disk before the witness answers.

    The methods' argument `silence` gives the seconds since the witness last renewed each guard's lease, or
    since the witness started if that is shorter.
    """

    leases: tuple[Lease, ...] = ()
    """The job's latest leases, oldest first."""
    holders: Mapping[str, LeaseHolder] = field(default_factory=dict)
    """The guards that the witness has renewed since it last admitted a lease, by their ids."""
    fenced: int = 0
    """The witness renews none of the job's leases whose serial number is this or lower."""
    void: bool = False
    """True if the job has since begun again without a lease, so that these leases prove nothing about it."""

    def seconds_left(self, silence: Mapping[str, float]) -> dict[str, float]:
        """Return, for each guard, how long its tree may still live on this witness's grants."""
        return {guard: remaining(holder.term, silence[guard]) for guard, holder in self.holders.items()}

    def by_tree(self, lease: Lease, silence: Mapping[str, float]) -> dict[int, float]:
        """Return, for each tree of a lease, the seconds since any of its guards was last renewed."""
        trees: dict[int, float] = {}
        for guard, holder in self.holders.items():
            if holder.serial == lease.serial and guard in silence:
                trees[holder.tree] = min(silence[guard], trees.get(holder.tree, math.inf))
        return trees

    def renews(self, lease: Lease) -> bool:
        return self.current is not None and self.current.key == lease.key

    def renews_only(self, lease: Lease) -> bool:
        """Return whether the witness has admitted `lease`, and will never renew an earlier one. Without the
        fence it would, if `lease` were withdrawn.
        """
        return self.renews(lease) and self.fenced == lease.serial - 1

    def guards_before(self, lease: Lease) -> list[str]:
        """Return the guards of earlier leases that are certain to have ended, provided that
        :meth:`renews_only` is true of `lease` at a majority of its witnesses.

        Only leases with the same witnesses count. Any other may be renewed by a wholly different majority.
        """
        earlier_serials = {
            other.serial
            for other in self.leases
            if other.serial < lease.serial and other.witnesses.keys() == lease.witnesses.keys()
        }
        return [guard for guard, holder in self.holders.items() if holder.serial in earlier_serials]

    @property
    def current(self) -> Lease | None:
        """The lease that this witness still renews, if any."""
        return self.leases[-1] if self.leases and self.leases[-1].serial > self.fenced else None

    def admit(self, lease: Lease, gone: Collection[str], silence: Mapping[str, float]) -> LeaseState | None:
        """Return the witness's state after accepting `lease` as the job's new lease. Return None if it is not
        the newest, or if a tree of an earlier lease may still run.

        :param gone: guards whose trees are known to have ended.
        """
        current = self.current
        # The same lease is sent again. It may have become complete, but never becomes incomplete again.
        if current and current.key == lease.key:
            newest = current if current.complete else lease
            return replace(self, leases=(*self.leases[:-1], newest), void=False)

        highest_serial = max([self.fenced, *(other.serial for other in self.leases)])
        if lease.serial <= highest_serial:
            return None
        # A guard that has time left may still be running its tree.
        if any(seconds and guard not in gone for guard, seconds in self.seconds_left(silence).items()):
            return None

        earlier_leases = () if self.void else self.leases
        return LeaseState(leases=(*earlier_leases, lease)[-_MAX_LEASES:], holders={}, fenced=self.fenced)

    def grant(self, serial: int, guard: str, tree: int, node: str) -> LeaseState | None:
        """Return the state after renewing a guard's lease, or None if the renewal is refused."""
        lease = self.current
        if lease is None or lease.serial != serial:
            return None
        if guard in self.holders:
            return self
        return replace(self, holders={**self.holders, guard: LeaseHolder(serial, tree, node, lease.term)})

    def fence(self, serial: int) -> LeaseState:
        """Return the state in which no lease up to this serial number is ever renewed again."""
        return replace(self, fenced=max(self.fenced, serial))

    def withdraw(self, serial: int) -> LeaseState:
        """Return the witness's state without the lease of this serial number, which a failed operation had
        obtained. The witness still accepts no newer lease until the renewals that it granted under this one
        have run out.
        """
        return replace(self, leases=tuple(lease for lease in self.leases if lease.serial != serial))
