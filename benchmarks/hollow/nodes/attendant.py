"""The real attendant of a hollow container. As a program, it takes the arguments FD PID."""

from __future__ import annotations

import socket
import sys
from types import SimpleNamespace

from benchmarks.hollow.nodes import pids
from benchmarks.hollow.nodes.patching import multiply, no_findings, nothing, product, rebind
from benchmarks.hollow.scenario import Scenario
from cw_snapshot.coordinator.node.local_socket import SocketPeer
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.standby import attendant, client
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.runtimes.container import Container

_SECONDS_A_NODE = 0.01
"""About what it takes this machine to answer one request of each container."""


class StandbySocket(socket.socket):
    """A connection that knows the hollow pid at its other end."""

    def __init__(self, descriptor: int, pid: int) -> None:
        super().__init__(fileno=descriptor)
        self.pid = pid


def container_of(pid: int, runtime: str = "podman") -> Container:
    """Containers use their node's network, and belong to root."""
    return Container(runtime, f"{pid:064}", str(pid), pid, "trainer", f"sha256:{0:064}")


def replace_runtime(nodes: int) -> None:
    """Replace what an attendant asks the kernel and the container runtime."""
    rebind(
        {
            "coordinator.node.local_socket:credentials": lambda link: (link.pid, 0, 0),
            "coordinator.node.local_socket:peer_of": lambda link: SocketPeer(link.pid, link.pid, 0, 0, ()),
            "snapshot.runtimes.lookup:of_pid": container_of,
            "snapshot.runtimes.lookup:namespace_init": int,
            "snapshot.containers.preflight_checks:hard_refusals": no_findings,
            "snapshot.network.translation.remembered:forget": nothing,
            "coordinator.node.jobs.start_checks:in_container": no_findings,
            "coordinator.node.jobs.set_aside:put_back_in_container": no_findings,
            "coordinator.node.jobs.watcher_start:start_watcher": nothing,
            "coordinator.standby.first_start:_variables": lambda caller, *_, **__: caller.environment,
            "coordinator.standby.on_begin:_interrupt_on_hangup": nothing,
        }
    )
    product("coordinator.standby.first_start").host_pid = nothing
    client.procfs = SimpleNamespace(**vars(procfs) | {"PROC": pids.PROC})
    # Real nodes get ready side by side. Polls at their pace would count how slow this machine is.
    least = nodes * _SECONDS_A_NODE
    poll_seconds = deadlines.container_poll_seconds
    deadlines.container_poll_seconds = lambda waited: max(poll_seconds(waited), least)
    limits = (
        "protocol.deadlines:RETRY",
        "protocol.deadlines:STANDBY",
        "standby.container_lease:_GUARD_PATIENCE",
    )
    multiply(max(1, least / deadlines.RETRY.total_seconds()), *(f"coordinator.{path}" for path in limits))


if __name__ == "__main__":
    attendant.set_up_process()
    pids.show_to_product()
    replace_runtime(Scenario.current().nodes)
    attendant.main(StandbySocket(int(sys.argv[1]), int(sys.argv[2])))
