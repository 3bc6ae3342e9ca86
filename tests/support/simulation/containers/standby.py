"""A container, whose pid 1 is native/standby/standby.c with `--stay`. Methods are named as there.

Left out is what only a signal reaches: the notice, and passing signals on. A container ends by SIGKILL.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NoReturn

from tests.support.simulation.containers.sockets import PacketSocket
from tests.support.simulation.job import JOB, Cause, Tree, job
from tests.support.simulation.scheduler import Machine, scheduler

ROOT_PID = 2
"""The pid of a job's root in its container."""
_TETHER_DESCRIPTOR = 5
_EXIT_ABORTED = 4
_RETRY_SECONDS = 0.5
_RESTART_SECONDS = 30

listeners: dict[Machine, Callable[[PacketSocket], None]] = {}
"""What accepts a connection to standby.sock, on each node whose agent listens."""
containers: dict[int, Container] = {}
"""By the pid of the standby, also those that have ended."""


class Container:
    """One container with its standby.

    :param options: those of cw-standby that the job's containers share, without their dashes.
    """

    def __init__(
        self, machine: Machine, rank: int, wait: int, options: Mapping[str, str], proc: Path
    ) -> None:
        self.machine = machine
        self.rank = rank
        """Its `--node-rank`, or that of the last tree that has run in it."""
        self.trees: list[Tree] = []
        """Also those that have ended."""
        self.child: Tree | None = None
        self.offered_tether: PacketSocket | None = None
        """The end that a restore copies for its cw-init. The standby holds it while it asks `begin`."""
        self.process = scheduler.start_process(machine, "standby", self._main)
        fields = {"job-id": JOB, "nnodes": job.size, "node-rank": rank, "stay": "", "wait": f"{wait}s"}
        fields |= {**options, "command": "train"}
        self._fields = "".join(f"{name}={value}\0" for name, value in fields.items())
        self._wait = wait
        self._sockets: list[PacketSocket] = []
        self._tether: PacketSocket | None = None
        self._notes: PacketSocket | None = None
        self._status: int | None = None
        """The job's, as of wait(2)."""
        self._expecting = False
        self._restored = False
        self._give_up = 0.0
        self._folder = proc / str(self.process.pid)
        self._folder.mkdir(parents=True)
        (self._folder / "environ").write_text("PATH=/bin")
        containers[self.process.pid] = self
        self.process.at_exit.append(self._end_everything)
        scheduler.note(f"starts with --node-rank {rank}", self.process)

    @property
    def alive(self) -> bool:
        return self.process.alive

    @property
    def has_tree(self) -> bool:
        return any(tree.alive for tree in self.trees)

    def _end_everything(self) -> None:
        """The kernel kills a pid namespace with its pid 1, so no cw-init writes a status."""
        scheduler.note(f"exits with {self.process.status}", self.process)
        for tree in self.trees:
            tree.end(Cause.CONTAINER if self.machine.up else Cause.NODE)
        for socket in list(self._sockets):
            self._close(socket)

    def _exit(self, code: int) -> NoReturn:
        scheduler.end_process(self.process, code)
        scheduler.block(None)
        raise AssertionError

    def _close(self, socket: PacketSocket | None) -> None:
        if socket:
            self._sockets.remove(socket)
            socket.close()

    def _exit_code(self) -> int:
        return 128 + os.WTERMSIG(self._status) if os.WIFSIGNALED(self._status) else self._status >> 8

    # -- agent.c ------------------------------------------------------------------------

    def _send_request(self, request: str, number: int) -> PacketSocket | None:
        if self.machine not in listeners:
            return None
        ours, theirs = PacketSocket.pair()
        self._sockets.append(ours)
        ours.put(f"1 {request} {number}\0{self._fields}".encode())
        listeners[self.machine](theirs)
        return ours

    def _receive(self, socket: PacketSocket) -> str:
        word = socket.recv().decode()
        for line in word.removeprefix("note ").splitlines():
            scheduler.note(line if word.startswith("note ") else f"<- {line}", self.process)
        return word

    # -- standby.c ----------------------------------------------------------------------

    def _fork_held(self) -> None:
        # The job's output is the container's, and only the attendant of `ended` writes its exit status.
        self.child = Tree(job.incarnation("run"), self.rank, 0, self._folder / "log", Path(os.devnull))
        self.child.process.at_exit.append(self._follow_lease)
        self.trees.append(self.child)

    def _follow_lease(self) -> None:
        """A lease guard ends a tree by its pid namespace. That of the standby's child is the container."""
        if self.child.cause is Cause.LEASE:
            scheduler.end_process(self.process, -signal.SIGKILL)

    def _follow_agent(self, agent: PacketSocket) -> bool:
        is_served = False
        for word in iter(lambda: self._receive(agent), ""):
            if word.startswith("refused "):
                self._exit(int(word.split()[1]))
            if word.startswith("restored "):
                self._restored = True
                return False
            if word == "expect":
                self._expecting = True
                is_served = True
            if word == "fork":
                self._fork_held()
                agent.put(f"forked {ROOT_PID}".encode())
            if word == "go" and self.child:
                self.child.resume()
                self.child.released = True
                return True
        if is_served:
            self._give_up = scheduler.now + self._wait
        if self.child:
            self._exit(_EXIT_ABORTED)
        return False

    def _try_to_begin(self) -> bool:
        tether, self.offered_tether = PacketSocket.pair()
        self._sockets += [tether, self.offered_tether]
        agent = self._send_request("begin", _TETHER_DESCRIPTOR)
        has_started = agent is not None and self._follow_agent(agent)
        if self._restored and not self._notes:
            self._notes = agent
        else:
            self._close(agent)
        self._close(self.offered_tether)
        self.offered_tether = None
        if not has_started and tether.messages:
            self._tether = tether
        else:
            self._close(tether)
        return has_started or self._tether is not None

    def _begin(self) -> None:
        self._give_up = scheduler.now + self._wait
        self._status = None
        self._expecting = False
        self._restored = False
        while not self._try_to_begin():
            if scheduler.now > self._give_up:
                self._exit(_EXIT_ABORTED)
            scheduler.sleep(_RETRY_SECONDS)

    def _supervise(self) -> None:
        if self.child:
            scheduler.wait_for_exit(self.child.process)
            status = self.child.process.status
            self._status = -status if status < 0 else status << 8
            self.child = None
        if self._tether:
            for message in iter(self._tether.recv, b""):
                word, *numbers = message.split()
                # `begin` says that what came before was a restore that failed.
                self._status = (int(numbers[1]) or int(numbers[0]) << 8) if word == b"exit" else None
            self._close(self._tether)
            self._tether = None
        self._close(self._notes)
        self._notes = None

    def _report_end(self, code: int) -> int | None:
        """Return the status to exit with, or None to wait for a job anew."""
        in_doubt = self._expecting and not self._restored
        deadline = scheduler.now + (self._wait if in_doubt else _RESTART_SECONDS)
        silent = 0
        while True:
            agent = self._send_request("ended", self._status)
            words = [*iter(lambda agent=agent: self._receive(agent), "")] if agent else []
            self._close(agent)
            for word in words:
                if word.startswith("exit "):
                    return int(word.split()[1])
                if word == "again" or (word == "none" and in_doubt):
                    return None
                if word == "none" or word.startswith("refused "):
                    return code
            silent = silent + 1 if agent and not words else 0
            if not self._status or silent == 2 or scheduler.now > deadline:
                return code
            scheduler.sleep(_RETRY_SECONDS)

    def _serve(self) -> int | None:
        self._begin()
        self._supervise()
        if self._status is not None:
            return self._report_end(self._exit_code())
        self._status = int(signal.SIGKILL)
        return self._report_end(_EXIT_ABORTED) if self._restored or self._expecting else _EXIT_ABORTED

    def _main(self) -> int:
        while True:
            code = self._serve()
            if code is not None:
                return code


def container_with(tree: Tree) -> Container:
    return next(container for container in containers.values() if tree in container.trees)
