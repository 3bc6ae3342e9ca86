"""Preflight checks of a job's sockets."""

from __future__ import annotations

import resource
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta

from cw_snapshot.snapshot.findings import IDLE, TCP_OUTSIDE, Finding, Severity
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo, gather
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.network import mptcp
from cw_snapshot.snapshot.network.socket_peers import TcpConnection, tcp_connections, tcp_to_outside
from cw_snapshot.snapshot.network.unix import findings as unix

_OTHER_DESCRIPTORS = 384
"""How many descriptors criu needs besides one for every connected TCP socket of the job: its own files, and a
batch of up to 252 that it copies from a process of the job at a time (criu/parasite-syscall.c).
"""
_OUTSIDE = (unix.REFUSED, unix.CLOSED)
_SCANS = 3
_SCAN_INTERVAL = timedelta(milliseconds=100)
# Both have one code, by which the coordinator drops those about connections within the job.
_IDLE = Finding(
    TCP_OUTSIDE,
    Severity.WARNING,
    "a connection to a process outside the job: after a restore it is reset",
    variant=IDLE,
)
_IN_TRANSFER = Finding(
    TCP_OUTSIDE,
    Severity.WARNING,
    "a transfer to or from a process outside the job is in progress: after a restore it is reset, and a job "
    "that does not retry dies or skips data",
    fix="make the job resume at its offset, or fetch whole files before it reads them",
)


def confirmed_findings(tree: Tree, facts: Sequence[ProcessInfo]) -> list[Finding]:
    """Return the findings about a running job's connections that criu can't dump, or that leave the job. A
    unix connection counts as leaving only if several scans agree: its other end may belong to a process that
    was just forked, or is exiting.
    """
    confirmed = list(findings(tree, facts))
    for _ in range(_SCANS - 1):
        if not any(finding.code in _OUTSIDE for finding in confirmed):
            break
        time.sleep(_SCAN_INTERVAL.total_seconds())
        with suppress(trees.TreeGoneError, OSError):
            tree = trees.find(tree.root.pid)
            targets_seen_again = {finding.target for finding in findings(tree, gather(tree))}
            confirmed = [
                finding
                for finding in confirmed
                if finding.code not in _OUTSIDE or finding.target in targets_seen_again
            ]
    return confirmed


def findings(tree: Tree, facts: Sequence[ProcessInfo]) -> Iterator[Finding]:
    """Yield findings about connections that criu can't dump, or of which the snapshot would hold only one
    end.
    """
    for process in facts:
        yield from mptcp.findings(process.who, process.member.pid, process.descriptors)

    holder_by_inode = {}
    for process in facts:
        for descriptor in process.descriptors:
            if descriptor.target.startswith("socket:["):
                inode = int(descriptor.target.removeprefix("socket:[").removesuffix("]"))
                holder_by_inode[inode] = f"{process.who} fd {descriptor.fd}"
    connected = sum(1 for connection in tcp_connections(tree.root.pid) if connection.inode in holder_by_inode)
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if connected + _OTHER_DESCRIPTORS > limit:
        yield Finding(
            "too-many-connections",
            Severity.REFUSAL,
            f"criu needs a descriptor for each connected TCP socket, and may open only {limit}",
            f"{connected} in the tree of pid {tree.root.pid}",
            f"allow cw-snapshot {connected + _OTHER_DESCRIPTORS} or more: `ulimit -Hn`, or LimitNOFILE= "
            "of the agent's service",
        )
    for connection in tcp_to_outside(tree.root.pid, holder_by_inode):
        yield outside_finding(holder_by_inode[connection.inode], connection)
    yield from unix.findings(tree.root.pid, facts)


def outside_finding(holder: str, connection: TcpConnection) -> Finding:
    """Return the finding about a connection that leaves the tree. `holder` names its process and fd."""
    ends = ("{}:{}".format(*connection.local), "{}:{}".format(*connection.remote))
    return replace(_IDLE if connection.idle else _IN_TRANSFER, evidence=f"{holder} {connection}", ends=ends)
