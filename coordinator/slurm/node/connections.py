"""Finds the TCP connections that leave a Slurm step on this node, to tell whether a job's steps talk."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.messages.slurm import SlurmConnectionsAnswer, SlurmTasksQuestion
from cw_snapshot.coordinator.records.commands import digest
from cw_snapshot.coordinator.slurm.node import containers, tasks
from cw_snapshot.coordinator.slurm.node.handlers import trees_of_task
from cw_snapshot.snapshot.kernel import orphans, procfs
from cw_snapshot.snapshot.network.socket_peers import TcpConnection, tcp_to_outside
from cw_snapshot.snapshot.runtimes.slurm_tasks import uid_of


def find(node: str, settings: Settings, question: SlurmTasksQuestion) -> SlurmConnectionsAnswer:
    connections = {}
    for daemon, step, uid in tasks.asked_daemons(question):
        with dropping(OSError, procfs.ProcessGoneError):  # it is ending
            connections[str(step)] = leaving(list(_roots(daemon, uid, settings)), node)
    return {"steps": connections}


def _roots(daemon: int, uid: int, settings: Settings) -> Iterator[int]:
    for child in orphans.living(procfs.children(daemon)):
        if uid_of(child) != uid:
            continue
        yield child
        # A restored tree is no child of its task's cw-reaper.
        reapers = [containers.inner_reaper(outer) or outer for outer in containers.reapers_of(child)]
        for task in filter(None, map(tasks.wrapped_task, reapers)):
            trees = trees_of_task(settings, task["rank"], task["pid"], task["starttime"])
            yield from (view.record.root_pid for view in trees)


def leaving(roots: list[int], node: str) -> list[str]:
    """Return a digest of each connection of which these processes and their descendants hold only one end."""
    inodes = set()
    seen = set()
    pending = list(roots)
    while pending:
        pid = pending.pop()
        with dropping(OSError, procfs.ProcessGoneError):  # it has exited
            # An srun is connected to the slurmstepd of each of its nodes, which is Slurm's own affair.
            if pid in seen or procfs.read_stat(pid).comm == "srun":
                continue
            seen.add(pid)
            pending += procfs.children(pid)
            targets = (descriptor.target for descriptor in procfs.descriptors(pid))
            inodes |= {
                int(target[len("socket:[") : -1]) for target in targets if target.startswith("socket:[")
            }
    return [_digest(connection, node) for connection in tcp_to_outside(roots[0], inodes)] if inodes else []


def _digest(connection: TcpConnection, node: str) -> str:
    """Return a word that is the same at both ends of a connection."""
    # Each node has its own loopback addresses.
    scope = node if ip_address(connection.local[0]).is_loopback else ""
    return digest(f"{scope} {sorted([connection.local, connection.remote])}")
