"""Hollow containers: what cw-standby says to its attendant while nothing goes wrong in the container."""

from __future__ import annotations

import logging
import os
import signal
import socket
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

from benchmarks.hollow import measured
from benchmarks.hollow.nodes import attendant, pids
from benchmarks.hollow.nodes.node import this_node
from benchmarks.hollow.nodes.patching import multiply, nothing, product, rebind, returning
from benchmarks.hollow.nodes.trees import HollowProcess, HollowTree, TreeState
from benchmarks.hollow.scenario import COMMAND, JOB
from cw_snapshot.coordinator.cluster.agents import DIRECT_NODES
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.standby import attendant as real_attendant
from cw_snapshot.coordinator.standby.client import StandbyClient
from cw_snapshot.coordinator.standby.request import MAX_MESSAGE_BYTES
from cw_snapshot.coordinator.standby.service import NODE

TETHER = 5
"""The descriptor that a standby or a task offers to a restore."""
_NODES_AT_FULL_PACE = 16
"""How many waiting attendants this machine can afford, at 20 looks a second each."""
_RARER_LOOKS = 4
"""The waiting standbys of a large job together look for a loss 50 times a second, which would fill a core."""
_log = logging.getLogger(__name__)


class TreeParent(HollowProcess):
    """A cw-standby or a cw-task: it starts a tree, or gets one from a restore."""

    runtime_name = "podman"
    root: HollowTree

    def __init__(self, rank: int) -> None:
        super().__init__()
        self.rank = rank

    def adopt(self, tree: HollowTree) -> None:
        self.root = tree
        tree.container = attendant.container_of(self.pid, self.runtime_name)

    def fork(self) -> None:
        self.adopt(HollowTree(TreeState(self.rank), Path(os.devnull), None))


class HollowContainer(TreeParent):
    """Also stands in for the connection to an attendant that runs in its thread."""

    waits = True
    settimeout = shutdown = nothing

    def __init__(self, rank: int) -> None:
        super().__init__(rank)
        (pids.PROC / str(self.pid) / "environ").write_text("PATH=/bin")
        self._outbox: list[bytes] = []
        self._verb = ""
        self._note = ""
        runtime.start_thread(self._live, name="standby")

    def _live(self) -> None:
        while self._ask("begin", TETHER) in ("go", "restored"):
            self.waits = False
            self.root.ended.wait()
            self.waits = True
            if self.ended.is_set():
                return
            if self._ask("ended", signal.SIGKILL) != "again":
                break
        _log.warning("the container on %s has ended: %s", self.node.name, self._note)
        self.end()

    def _ask(self, kind: str, number: int) -> str:
        """Send a request, and return the verb of its last answer."""
        scenario = self.node.scenario
        options = [f"job-id={JOB}", f"nnodes={scenario.nodes}", f"node-rank={self.rank}", "gpu=", "stay="]
        options += [f"lease={scenario.lease}", "wait=24h", *(f"command={word}" for word in COMMAND)]
        self._outbox = ["\0".join([f"1 {kind} {number:d}", *options]).encode()]
        self._verb = ""
        if kind == "begin" and self.rank in (0, scenario.nodes):
            self._attend_in_process("spare" if self.rank else "coordinator")
        else:
            real_attendant.main(self)
        return self._verb

    def _attend_in_process(self, role: str) -> None:
        """Tree 0's attendant restores the job, and a spare's ends the survivors. So both are measured."""
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        numbers = map(str, (theirs.fileno(), self.pid))
        variables = {**self.node.settings.to_environment(), NODE: self.node.name, measured.ROLE: role}
        words = [sys.executable, "-I", measured.__file__, attendant.__name__, *numbers]
        with subprocess.Popen(words, pass_fds=[theirs.fileno()], env=os.environ | variables), ours:
            theirs.close()
            ours.send(self.recv())
            for message in iter(lambda: ours.recv(MAX_MESSAGE_BYTES), b""):
                self.send(message)
                if self._outbox:
                    ours.send(self.recv())

    def recv(self, _size: int = 0) -> bytes:
        return self._outbox.pop()

    def send(self, message: bytes) -> None:
        verb, _, text = message.decode().partition(" ")
        if verb == "note":
            self._note = text
            return
        self._verb = verb
        if verb == "fork":
            self.fork()
            self._outbox.append(f"forked {pids.ROOT_PID}".encode())
        elif verb == "go":
            self.root.run()


def replace_containers(nodes: int) -> None:
    """Change the product further, for restores into containers, and for attendants that are threads."""
    attendant.replace_runtime(nodes)
    no_limits = SimpleNamespace(check=nothing, failure_cause=nothing)
    rebind(
        {
            "snapshot.network.netns:network_of": nullcontext,
            "coordinator.node.jobs.set_aside:working_folder": returning("/"),
            "coordinator.node.jobs.start_checks:is_trusted_with_root": returning(False),
            "coordinator.node.phases.container_limits:ContainerLimits": returning(no_limits),
        }
    )
    if nodes > DIRECT_NODES:
        poll_seconds = deadlines.loss_poll_seconds
        deadlines.loss_poll_seconds = lambda *arguments: _RARER_LOOKS * poll_seconds(*arguments)
    os.environ[NODE] = ""
    real_attendant.StandbyClient = lambda link, settings, _: StandbyClient(link, settings, this_node().name)
    signal.signal = nothing  # only a main thread may call it
    multiply(max(1, nodes / _NODES_AT_FULL_PACE), "coordinator.protocol.deadlines:POLL")
    product("coordinator.standby.waiting.arrival:ArrivalWatch").wait.__defaults__ = (deadlines.POLL,)
