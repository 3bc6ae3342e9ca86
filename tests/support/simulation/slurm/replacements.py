"""What else is not real for unchanged Slurm jobs, on top of `simulation/replacements.py` and `twins/`."""

from __future__ import annotations

import importlib
import os
import pkgutil
import subprocess
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

from cw_snapshot.coordinator.admin.status import remote_facts
from cw_snapshot.coordinator.host import caller_context
from cw_snapshot.coordinator.node import local_socket
from cw_snapshot.coordinator.protocol.messages.slurm import LinksOnNode
from cw_snapshot.coordinator.records.slurm import local_tasks
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.coordinator.schedulers import slurm_client, slurm_queue
from cw_snapshot.coordinator.slurm import node as slurm_node
from cw_snapshot.coordinator.slurm.node import tasks
from cw_snapshot.coordinator.slurm.node.caller import SingleFlightCache
from cw_snapshot.coordinator.slurm.node.outputs import StepOutputs
from cw_snapshot.snapshot.kernel.procfs import ProcessGoneError
from cw_snapshot.snapshot.network.socket_peers import TcpPorts
from cw_snapshot.snapshot.runtimes.container import SLURM, Container
from cw_snapshot.snapshot.runtimes.slurm_tasks import SlurmStepId
from tests.support.simulation import kernel
from tests.support.simulation.containers.sockets import PacketListener, PacketSocket
from tests.support.simulation.containers.standby import containers
from tests.support.simulation.job import Cause, job
from tests.support.simulation.replacements import _no_findings, _nothing, _product, _rebind, _returning
from tests.support.simulation.scheduler import EPOCH, scheduler
from tests.support.simulation.slurm.commands import UID, Commands
from tests.support.simulation.slurm.controller import BATCH
from tests.support.simulation.slurm.wrapper import Wrapper, listeners, parents

_PORT = 8000
_AGENTS_MODULES = [
    importlib.import_module(module.name)
    for module in pkgutil.iter_modules(slurm_node.__path__, f"{slurm_node.__name__}.")
]

# -- the agent's socket ---------------------------------------------------------------------------


def _peer_of(connection: PacketSocket) -> local_socket.SocketPeer:
    peer = local_socket.SocketPeer(connection.creator.pid, connection.creator.starttime, UID, UID, ())
    peer.confirm()
    return peer


# -- /proc, and a wrapper's memfd -----------------------------------------------------------------


def _pids(_proc: object) -> list[str]:
    machine = scheduler.process.machine
    return [str(pid) for pid, process in scheduler.processes.items() if process.machine is machine]


def _read_stat(pid: int) -> SimpleNamespace:
    stat = kernel.read_stat(pid)
    stat.comm = scheduler.processes[pid].role
    stat.ppid = parents[pid].pid if pid in parents else 1
    return stat


def _children(pid: int) -> list[int]:
    return [child for child, parent in parents.items() if parent.pid == pid and child in scheduler.processes]


def _served_by(pid: int) -> SlurmStepId | None:
    process = scheduler.processes.get(pid)
    if process is None or process.role != "slurmstepd":
        return None
    number, step = process.argv
    return SlurmStepId(int(number), step)


def _wrapper(pid: int) -> Wrapper | None:
    return containers.get(pid) if kernel.is_running(pid, pid) else None


def _read_memfd(pid: int) -> local_tasks.WrapperFacts | None:
    wrapper = _wrapper(pid)
    facts = wrapper and local_tasks.parse(wrapper.memfd())
    has_hook = bool(wrapper) and wrapper.copy.has_hook and wrapper.step.name != BATCH
    return facts and replace(facts, withholds_exit=True, has_hook=has_hook, began=EPOCH + wrapper.launched_at)


def _leave_mark(pid: int, mark: bytes) -> None:
    if _wrapper(pid):
        containers[pid].mark = mark.decode()


def _describe(pid: int) -> Container | None:
    kernel.read_stat(pid)
    for reaper, wrapper in containers.items():
        if pid == reaper or job.trees.get(pid) in wrapper.trees:
            step = _served_by(wrapper.daemon.pid)
            return Container(SLURM, f"{step}-{reaper}", str(step), reaper, uid=UID)
    return None


def _host_pid(init: int, ns_pid: int) -> int:
    """A restored tree is its own cw-init here. The root of an adopted one is a child of its cw-reaper."""
    if init in containers and ns_pid not in _children(init):
        raise ProcessGoneError(pid=ns_pid)
    return ns_pid if init in containers else init


def _write_to_stderr(pid: int, _starttime: int, lines: Sequence[bytes]) -> None:
    for wrapper in containers.values():
        if pid in (wrapper.process.pid, wrapper.reaper.pid):
            for line in lines:
                scheduler.note(line.decode().strip(), wrapper.reaper)
                wrapper.copy.tell(line.decode())


def _links_of(roots: list[int], *_: object, **__: object) -> LinksOnNode:
    step = next((wrapper.step for wrapper in containers.values() if wrapper.process.pid in roots), None)
    server = step.job.copy.kind.server if step and step.name == "0" else None
    ports = [_PORT] if server and server.is_called else []
    return LinksOnNode(
        connections=[], local={}, ports=ports, listens=bool(server), is_refused=False, programs=[]
    )


def _kill_child(_reaper: int, child: int) -> None:
    scheduler.after(
        job.trees[child].attempt.copy.kind.server.dies_after, partial(job.trees[child].end, Cause.UNDO)
    )


def _stand_ins() -> dict[str, object]:
    no_limits = SimpleNamespace(check=_nothing, require=_nothing, failure_cause=_nothing)
    return {
        # The agent's socket.
        "coordinator.node.local_socket:listen": partial(PacketListener, listeners),
        "coordinator.node.local_socket:credentials": lambda connection: (connection.creator.pid, UID, UID),
        "coordinator.node.local_socket:peer_of": _peer_of,
        "coordinator.node.quotas.connections:caller_of": lambda _, uid: f"uid:{uid}",
        # /proc.
        "snapshot.kernel.procfs:read_stat": _read_stat,
        "snapshot.kernel.procfs:children": _children,
        "snapshot.kernel.procfs:ns_pid": lambda pid: pid,
        "snapshot.kernel.procfs:ns_session": lambda pid: pid,
        "snapshot.kernel.orphans:children_by_age": _children,
        "snapshot.kernel.orphans:living": list,
        "snapshot.runtimes.slurm_tasks:served_by": _served_by,
        "snapshot.runtimes.slurm_tasks:uid_of": _returning(UID),
        "snapshot.runtimes.lookup:of_pid": _describe,
        "snapshot.process.launch:host_pid": _host_pid,
        "snapshot.files.temporary.locations:environment_of": lambda _: {},
        "coordinator.records.slurm.local_tasks:read": _read_memfd,
        "coordinator.records.slurm.local_tasks:leave_mark": _leave_mark,
        "coordinator.node.jobs.job_output:write_to_stderr": _write_to_stderr,
        # What only inspects real processes and cgroups.
        "coordinator.slurm.node.containers:_launched": lambda _: [],
        "coordinator.slurm.node.containers:has_own_paths": _returning(False),
        "coordinator.slurm.node.containers:has_writable_image": _returning(False),
        "coordinator.slurm.node.connections:links_of": _links_of,
        "snapshot.network.socket_peers:TcpPorts": SimpleNamespace(of=_returning(TcpPorts({}, {_PORT}))),
        "coordinator.slurm.node.exchange:_kill_child": _kill_child,
        "coordinator.slurm.node.private_tmp:has_private_files": _returning(False),
        "coordinator.slurm.node.outputs:find": lambda *_, **__: StepOutputs(),
        "coordinator.slurm.node.obstacles:of_wrapped": _obstacle,
        "coordinator.node.phases.container_limits:ContainerLimits": _returning(no_limits),
        "coordinator.node.jobs.start_checks:in_container": _no_findings,
        "coordinator.node.jobs.start_checks:is_trusted_with_root": _returning(False),
        "snapshot.network.netns:network_of": nullcontext,
        "coordinator.schedulers.slurm_queue:is_configured": _returning(True),
    }


def _obstacle(_reaper: int, root: int, **_: object) -> UnprotectedReason | None:
    runs_srun = root not in job.trees
    return UnprotectedReason("between-steps") if runs_srun else None


def replace_slurm() -> None:
    """Call this before the first process starts."""
    _rebind({_product(path): stand_in for path, stand_in in _stand_ins().items()})
    tasks.os = SimpleNamespace(**vars(os) | {"listdir": _pids})
    remote_facts.shutil = SimpleNamespace(which=lambda program: program == "squeue")
    slurm_queue._CONFIGURATIONS = ()
    scheduler.process_globals.append((caller_context, "identity", dict))
    for module in _AGENTS_MODULES:
        scheduler.process_globals += [
            (module, name, type(value))
            for name, value in vars(module).items()
            if name.islower() and name[1] != "_" and isinstance(value, SingleFlightCache | set | dict | list)
        ]


def connect_commands(commands: Commands) -> None:
    slurm_client.subprocess = SimpleNamespace(**vars(subprocess) | {"run": commands.run})
