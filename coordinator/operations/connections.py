"""Check, across all trees, the TCP connection ends that criu could not dump, since no descriptor holds them:
those not yet accepted, and closed ones with undelivered data (docs/internals/tcp.md).

A single tree can't tell whether the other end belongs to another tree of the job or to an outsider.

Each tree reports such ends under the key `unheld` of its dump's result. An end is `queued` if it waits in a
listener's accept queue, and otherwise closed. It is `empty` if only a FIN is left to read or deliver.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from cw_snapshot.coordinator.protocol.messages.take import ShadowInput
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry
from cw_snapshot.snapshot.network.tcp.in_transit import DumpedConnections, InTransitEnd


class LateOutsideConnectionError(CwError):
    """The migration was aborted: after the preflight, the job opened a connection to the outside that the
    migration would break. The job keeps running where it was.

    Fix: if the job and its clients can reconnect by themselves, migrate again with --force.
    """

    code = "late-outside-connection"
    exit_code = ExitCode.ABORTED
    retry = Retry.AT_ONCE
    blames = Blame.JOB


def reported_ends(dumps: Iterable[DumpedConnections]) -> list[InTransitEnd]:
    """Return the TCP connection ends that criu could not dump, since no descriptor holds them (not yet
    accepted, or closed).

    :param dumps: the participants' results of SKELETON.
    """
    return [InTransitEnd(*fields) for dump in dumps for fields in dump["unheld"]]


def ends_by_participant(dumps: Mapping[str, DumpedConnections]) -> dict[str, ShadowInput]:
    """Return, for each participant, the TCP connection ends that criu could not dump (not yet accepted, or
    closed), and whose other end it may hold.
    """
    ends_by_remote: dict[str, list[InTransitEnd]] = {}
    for end in reported_ends(dumps.values()):
        ends_by_remote.setdefault(end.remote, []).append(end)

    inputs: dict[str, ShadowInput] = {}
    for participant, dump in dumps.items():
        ends: list[InTransitEnd] = []
        for address in dump["addresses"]:
            ends += ends_by_remote.get(address, ())
        if ends:
            inputs[participant] = {"unheld": ends}
    return inputs


def of_departed_clients(ends: Collection[InTransitEnd], addresses: Collection[str]) -> list[InTransitEnd]:
    """Return the connections still in a listener's accept queue that hold data from a client that has since
    closed its end. Only clients at the job's own addresses count, since the snapshot would then lack data
    that the job has sent.

    :param addresses: the IP addresses of the job's nodes.
    """
    closed_port_pairs = {(end.local_port, end.remote_port) for end in ends if not end.queued}
    departed = []
    for end in ends:
        if not end.queued or end.empty:
            continue
        # Either the queued end has the client's FIN already (`complete`), or the client's end is among the
        # closed ones.
        client_has_closed = end.complete or end.other_end in closed_port_pairs
        if not client_has_closed:
            continue
        if end.within_node or end.remote in addresses:
            departed.append(end)
    return departed
