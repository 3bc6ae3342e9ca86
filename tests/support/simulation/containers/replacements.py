"""What else is not real for a job in containers, on top of `simulation/replacements.py`."""

from __future__ import annotations

import importlib
import pkgutil
import signal
from collections.abc import Mapping
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

from cw_snapshot.coordinator import standby
from cw_snapshot.coordinator.host import caller_context
from cw_snapshot.coordinator.node import local_socket
from cw_snapshot.coordinator.node.jobs import survey_turns
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.standby import attendant, client, on_begin, service
from cw_snapshot.coordinator.standby.waiting import arrival
from cw_snapshot.snapshot.kernel import procfs
from tests.support.simulation.containers import trees
from tests.support.simulation.containers.sockets import HangupPoll, PacketSocket
from tests.support.simulation.containers.standby import listeners
from tests.support.simulation.replacements import _no_findings, _nothing, _product, _rebind, _returning
from tests.support.simulation.scheduler import scheduler

_SLOWER_POLL = timedelta(seconds=0.4)
"""How often a waiting attendant looks for a tree. The real 0.05 s would take most of a seed's time."""

# Attendants import these late. Now they are changed too, and no seed pays for them.
for _module in pkgutil.walk_packages(standby.__path__, f"{standby.__name__}."):
    importlib.import_module(_module.name)


def _listen(_path: Path, environment: Mapping[str, str], _limits: object) -> None:
    """Stands in for `local_socket.serve`. Each connection gets an attendant, which dies with the agent."""
    agent = scheduler.process

    def attend(connection: PacketSocket) -> int:
        scheduler.sleep(scheduler.random.uniform(0.05, 0.4))  # the spawner may be busy
        attendant.main(connection)
        return 0

    def accept(connection: PacketSocket) -> None:
        # In a thread of the agent's, so that a connection waits while the agent is stopped.
        def start_attendant() -> None:
            process = scheduler.start_process(
                agent.machine, "attendant", lambda: attend(connection), environment=dict(environment)
            )
            agent.at_exit.remove(connection.close)
            agent.at_exit.append(lambda: scheduler.end_process(process, -signal.SIGKILL))
            process.at_exit.append(connection.close)

        agent.at_exit.append(connection.close)
        scheduler.start_thread(start_attendant, agent)

    listeners[agent.machine] = accept
    agent.at_exit.append(lambda: listeners.pop(agent.machine))


def _peer_of(connection: PacketSocket) -> local_socket.SocketPeer:
    peer = local_socket.SocketPeer(connection.creator.pid, connection.creator.starttime, 0, 0, ())
    peer.confirm()
    return peer


def _stand_ins() -> dict[str, object]:
    no_limits = SimpleNamespace(check=_nothing, require=_nothing, failure_cause=_nothing)
    return {
        # The agent's socket.
        "coordinator.node.forked_handlers:ForkedHandlers": lambda _module, environment, _needs: environment,
        "coordinator.node.local_socket:serve": _listen,
        "coordinator.node.local_socket:credentials": lambda connection: (connection.creator.pid, 0, 0),
        "coordinator.node.local_socket:peer_of": _peer_of,
        # The container runtime, and /proc.
        "snapshot.runtimes.lookup:of_pid": trees.describe,
        "snapshot.runtimes.lookup:namespace_init": lambda pid: pid,
        "snapshot.process.launch:host_pid": trees.host_pid,
        "snapshot.containers.preflight_checks:hard_refusals": _no_findings,
        "snapshot.network.netns:network_of": nullcontext,
        "snapshot.network.translation.remembered:forget": _nothing,
        "coordinator.node.jobs.start_checks:in_container": _no_findings,
        "coordinator.node.jobs.start_checks:is_trusted_with_root": _returning(False),
        "coordinator.node.phases.container_limits:ContainerLimits": _returning(no_limits),
        # Trees and criu.
        "snapshot.restore.user_restore:restore_class_for": _returning(trees.TreeRestore),
        "snapshot.migration.source:MigrationSource": trees.MigrationSource,
        "snapshot.migration.target:MigrationTarget": trees.MigrationTarget,
        "snapshot.migration.paused_tree:PausedTree": trees.PausedTree,
        "snapshot.migration.paused_tree:PausedProcess": lambda pid, _: SimpleNamespace(
            is_dying=lambda: pid not in scheduler.processes
        ),
        "snapshot.migration.container_requirements:target_for": trees.migration_target,
        "snapshot.migration.container_requirements:check": _no_findings,
        "coordinator.node.lease_guard_start:lease_of": trees.lease_of,
    }


def replace_containers(proc: Path) -> None:
    """Call this before the first process starts.

    :param proc: the folder that stands in for the standbys' /proc.
    """
    _rebind({_product(path): stand_in for path, stand_in in _stand_ins().items()})
    _product("coordinator.node.phases.take:TakeParticipant")._kind = trees.TreeTake
    client.procfs = SimpleNamespace(**vars(procfs) | {"PROC": proc})
    on_begin.select = SimpleNamespace(poll=HangupPoll, POLLRDHUP=0)
    # No container mounts the agent's folder, so nothing is installed there.
    service.install_standby = _nothing
    service.publish_hook = _nothing
    service.native_dir = Path
    service.LibraryBuilds = SimpleNamespace(publish=_nothing)
    deadlines.POLL = _SLOWER_POLL
    arrival.ArrivalWatch.wait.__defaults__ = (_SLOWER_POLL,)
    scheduler.process_globals += [(caller_context, "identity", dict), (survey_turns, "_turns", dict)]
