"""Finds what a Slurm step on this node has in common with other processes, to tell whether steps talk."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator
from ipaddress import ip_address

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.messages.slurm import (
    LinksOnNode,
    SlurmConnectionsAnswer,
    SlurmTasksQuestion,
)
from cw_snapshot.coordinator.records.commands import digest
from cw_snapshot.coordinator.slurm.node import containers, gang_places, tasks
from cw_snapshot.coordinator.slurm.node.handlers import trees_of_task
from cw_snapshot.coordinator.slurm.node.outputs import LOG_FILTERS
from cw_snapshot.snapshot.files.descriptors import live_findings
from cw_snapshot.snapshot.kernel import orphans, process_info, procfs
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo
from cw_snapshot.snapshot.kernel.tree import Tree, TreeProcess
from cw_snapshot.snapshot.network.socket_peers import TcpConnection, TcpPorts, tcp_to_outside
from cw_snapshot.snapshot.network.unix import diag
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH, REAPER, uid_of

_SHARED_MEMORY = re.compile(r"/dev/shm/(?!nccl-|cuda)|/memfd:|/SYSV")
"""NCCL removes its own before a take, and the driver's belong to the node."""
_MOST_CALLED_PORTS = 4096
_OUR_PROGRAMS = (containers.FRONT, REAPER, "cw-init")


def find(node: str, settings: Settings, question: SlurmTasksQuestion) -> SlurmConnectionsAnswer:
    ports = TcpPorts.of(os.getpid())
    steps = {}
    for daemon, step, uid in tasks.asked_daemons(question):
        with dropping(OSError, procfs.ProcessGoneError):  # it is ending
            steps[str(step)] = links_of(
                list(_roots(daemon, uid, settings)), node, ports, is_batch=step.step == BATCH
            )
    return {"steps": steps, "called_ports": sorted(ports.called)[:_MOST_CALLED_PORTS]}


def _roots(daemon: int, uid: int, settings: Settings) -> Iterator[int]:
    first_rank = gang_places.read(settings, daemon).first_rank
    for child in orphans.living(procfs.children(daemon)):
        if uid_of(child) != uid:
            continue
        yield child
        # A restored tree is no child of its task's cw-reaper.
        reapers = [containers.inner_reaper(outer) or outer for outer in containers.reapers_of(child)]
        for task in filter(None, map(tasks.wrapped_task, reapers)):
            trees = trees_of_task(settings, first_rank + task["rank"], task["pid"], task["starttime"])
            # Its cw-init is the parent of its daemons.
            yield from (view.record.init for view in trees)


def _shared_memory(processes: list[ProcessInfo], node: str) -> list[str]:
    return [
        digest(f"{node} {mapping.device} {mapping.inode}")
        for process in processes
        for mapping in process.mappings
        if "w" in mapping.perms and not mapping.private and _SHARED_MEMORY.match(mapping.name)
    ]


def _processes(roots: list[int]) -> list[ProcessInfo]:
    """Return these processes and their descendants, without ours."""
    names = {}
    pending = list(roots)
    while pending:
        pid = pending.pop()
        with dropping(OSError, procfs.ProcessGoneError):  # it has exited
            name = procfs.read_stat(pid).comm
            # An srun is connected to the slurmstepd of each of its nodes, which is Slurm's own affair.
            if pid not in names and name != "srun":
                names[pid] = name
                pending += procfs.children(pid)
    own = [TreeProcess(pid, pid, zombie=False) for pid, name in names.items() if name not in _OUR_PROGRAMS]
    return process_info.gather(Tree(own[0], tuple(own))) if own else []


def links_of(roots: list[int], node: str, ports: TcpPorts, *, is_batch: bool = False) -> LinksOnNode:
    """Describe the links of these processes and their descendants."""
    processes = _processes(roots)
    targets = {descriptor.target for process in processes for descriptor in process.descriptors}
    inodes = {int(target[len("socket:[") : -1]) for target in targets if target.startswith("socket:[")}
    local = dict.fromkeys(_shared_memory(processes, node), "shared memory")
    # A take with GPUs closes some of what would refuse it.
    has_gpus = any(target.startswith("/dev/nvidia") for target in targets)
    unix_sockets = diag.list_sockets(only=inodes).values() if inodes else ()
    for end in unix_sockets:
        if end.peer and end.peer not in inodes:
            local[digest(f"{node} {sorted([end.inode, end.peer])}")] = "a unix socket"
    own_ports = sorted({port for inode, port in ports.listening.items() if inode in inodes})
    return {
        "connections": _leaving(roots, inodes, node),
        "local": local,
        "ports": own_ports,
        "listens": bool(own_ports) or any(end.state == diag.LISTEN for end in unix_sockets),
        "is_refused": not has_gpus and any(live_findings.findings(processes)),
        "programs": [process.member.pid for process in processes if is_batch and _is_program(process)],
    }


def _is_program(process: ProcessInfo) -> bool:
    with dropping(procfs.ProcessGoneError):
        return not (process.comm in LOG_FILTERS or containers.may_run_beside(process.member.pid))
    return False


def _leaving(roots: list[int], inodes: Collection[int], node: str) -> list[str]:
    return [_digest(connection, node) for connection in tcp_to_outside(roots[-1], inodes)] if inodes else []


def _digest(connection: TcpConnection, node: str) -> str:
    """Return a word that is the same at both ends of a connection."""
    # Each node has its own loopback addresses.
    scope = node if ip_address(connection.local[0]).is_loopback else ""
    return digest(f"{scope} {sorted([connection.local, connection.remote])}")
