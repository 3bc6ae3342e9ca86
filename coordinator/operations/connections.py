"""Judging, for the whole job, the connection ends that its dumps have left out (docs/internals/tcp.md). Pure.

A tree can't tell whether the other end is another tree's or an outsider's.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.tcp.in_transit import InTransitEnd


class LateOutsideConnectionError(CwError):
    """The job got a connection to the outside after the move had checked it; it keeps running where it was.

    Fix: pass --force if the program and its clients reconnect.
    """

    code = "late-outside-connection"
    exit_code = ExitCode.ABORTED


def reported_ends(dumps: Iterable[Facts]) -> list[InTransitEnd]:
    """:param dumps: the members' facts of SKELETON. Older agents report nothing."""
    return [InTransitEnd(*one) for facts in dumps for one in facts.get("unheld", ())]


def ends_by_participant(dumps: Mapping[str, Facts]) -> dict[str, Facts]:
    """For each member, the ends whose other end it may have."""
    to: dict[str, list[InTransitEnd]] = {}
    for one in reported_ends(dumps.values()):
        to.setdefault(one.remote, []).append(one)
    found = {
        m: [one for a in facts.get("addresses", ()) for one in to.get(a, ())] for m, facts in dumps.items()
    }
    return {member: {"unheld": ends} for member, ends in found.items() if ends}


def of_departed_clients(ends: Collection[InTransitEnd], addresses: Collection[str]) -> list[InTransitEnd]:
    """Queued connections with data from a client that has closed, and may have been one of the job.

    :param addresses: of the job's nodes.
    """
    closed = {(one.local_port, one.remote_port) for one in ends if not one.queued}
    return [
        one
        for one in ends
        if one.queued and not one.empty and (one.complete or one.other_end in closed)
        if one.within_node or one.remote in addresses
    ]
