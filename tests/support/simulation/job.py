"""The simulated job: its trees, how they go on together, and the truth about them."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path

from cw_snapshot.snapshot.process.launch import LaunchedTree
from tests.support.simulation.network import network
from tests.support.simulation.scheduler import EPOCH, Process, scheduler

JOB = "job"
SAVING_STEPS = 6
"""Tree 0 goes on for so long after the others have finished, to write the model."""


class Cause(Enum):
    """Why a tree ends."""

    FINISHED = "it has finished"
    PEER_GONE = "it has crashed, since a peer is gone"
    BUG = "it has failed by itself"
    NODE = "its node has died"
    CONTAINER = "its container has ended"
    LEASE = "its lease has run out"
    SIGNAL = "it was sent a signal"
    TAKE = "a take has ended it"
    UNDO = "its restore or migration was undone"
    MIGRATED = "it is a migration's copy that does not go on"


_WITHOUT_STATUS = (Cause.NODE, Cause.CONTAINER, Cause.LEASE, Cause.UNDO, Cause.MIGRATED)
"""These kill cw-init too, which then writes no exit status."""


@dataclass(eq=False)
class Incarnation:
    """The trees that one start or restore has made, and their migrated copies."""

    name: str
    makers: list[Process]
    """The commands that may have made it. They may still undo it."""
    trees: list[Tree] = field(default_factory=list)

    def living(self) -> list[Tree]:
        return [tree for tree in self.trees if tree.alive]


class Tree:
    """One tree. It is a single process, which stands for both cw-init and the job's root."""

    def __init__(self, incarnation: Incarnation, number: int, step: int, log: Path, status: Path) -> None:
        self.incarnation = incarnation
        self.number = number
        self.step = step
        self.paused = True
        self.released = False
        """Whether it no longer dies with the worker that has made it."""
        self.migrating = False
        """Whether it waits for the outcome of a migration."""
        self.cause: Cause | None = None
        self.guard: object = None
        self.process = scheduler.new_process(scheduler.process.machine, "tree")
        self.machine = self.process.machine
        self.launched = LaunchedTree(self.process.pid, self.process.starttime, 2)
        self._log = log
        self._status = status
        self._steps_without_peer = 0
        self.process.handlers[signal.SIGTERM] = lambda *_: scheduler.after(0.1, self._obey_sigterm)
        self.process.at_exit.append(self._ended)
        log.touch()
        self._write_log()
        incarnation.trees.append(self)
        job.trees[self.process.pid] = self

    def __str__(self) -> str:
        return f"tree {self.number} of {self.incarnation.name} on {self.machine.name}"

    @property
    def alive(self) -> bool:
        return self.process.alive

    @property
    def runs(self) -> bool:
        return self.alive and not self.paused

    def pause(self) -> None:
        self.paused = True
        scheduler.note(f"{self} is paused at step {self.step}", "job")

    def resume(self) -> None:
        if self.alive and self.paused:
            self.paused = False
            scheduler.note(f"{self} runs from step {self.step}", "job")
            job.on_resume(self)

    def end(self, cause: Cause, status: int = -signal.SIGKILL) -> None:
        if self.alive:
            self.cause = cause
            scheduler.end_process(self.process, status)

    def _obey_sigterm(self) -> None:
        if self.runs:
            self.end(Cause.SIGNAL, -signal.SIGTERM)

    def _ended(self) -> None:
        self.cause = self.cause or (Cause.SIGNAL if self.machine.up else Cause.NODE)
        scheduler.note(f"{self} has ended: {self.cause.value}", "job")
        number = max(0, -self.process.status)
        if self.cause not in _WITHOUT_STATUS:
            exit_code = 128 + number if number else self.process.status
            self._status.write_text(json.dumps({"exit_code": exit_code, "signal": number}))
        job.on_end(self)

    def _write_log(self) -> None:
        os.utime(self._log, (EPOCH + scheduler.now,) * 2)

    def tick(self, peers: list[Tree]) -> bool:
        """Return whether the tree can make a step now. If a peer has been gone for long, it may crash."""
        if self.step >= job.length:
            return True
        if len({peer.number for peer in peers}) < job.size:
            self._steps_without_peer += 1
            if self._steps_without_peer == job.crashes_after:
                self.end(Cause.PEER_GONE, 1)
            return False
        self._steps_without_peer = 0
        reachable = {
            peer.number for peer in peers if peer.runs and network.connects(self.machine, peer.machine)
        }
        return len(reachable) == job.size

    def make_step(self) -> None:
        self.step += 1
        with self._log.open("a") as log:
            log.write(f"step {self.step}\n")
        self._write_log()
        if self.step >= job.length + (0 if self.number else SAVING_STEPS):
            self.end(Cause.FINISHED, 0)


@dataclass
class Job:
    size: int = 2
    length: float = float("inf")
    crashes_after: int | None = None
    """After how many seconds a tree exits with 1 when a peer is gone; None if it hangs."""
    restorable: bool = True
    """False while a take would find something that stops a restore."""
    migratable: bool = True
    unfit_nodes: set[str] = field(default_factory=set)
    """The nodes that lack a file of the job's, and so refuse a restore."""
    trees: dict[int, Tree] = field(default_factory=dict)
    """By pid, also those that have ended."""
    incarnations: dict[str, Incarnation] = field(default_factory=dict)
    on_resume: Callable[[Tree], None] = lambda _: None
    on_end: Callable[[Tree], None] = lambda _: None

    def incarnation(self, name: str) -> Incarnation:
        if name not in self.incarnations:
            commands = ("run", "restore", "recover", "migrate")
            makers = [process for process in scheduler.processes.values() if process.role in commands]
            self.incarnations[name] = Incarnation(f"incarnation #{len(self.incarnations)}", makers)
        return self.incarnations[name]

    def living(self) -> list[Tree]:
        return [tree for tree in self.trees.values() if tree.alive]

    def running_nodes(self) -> list[str]:
        """Return the node of each tree if the job is whole and runs, and nothing else is left of it."""
        trees = sorted(self.living(), key=lambda tree: tree.number)
        is_whole = [tree.number for tree in trees] == list(range(self.size))
        if is_whole and all(tree.runs and tree.released for tree in trees):
            return [tree.machine.name for tree in trees]
        return []

    @property
    def has_finished(self) -> bool:
        return any(tree.cause is Cause.FINISHED and tree.number == 0 for tree in self.trees.values())

    def tick(self) -> None:
        """Let a second pass. All trees of an incarnation make a step together, or none does."""
        for incarnation in self.incarnations.values():
            peers = incarnation.living()
            running = [tree for tree in peers if tree.runs]
            able = [tree for tree in running if tree.tick(peers)]
            if able == running:
                for tree in running:
                    tree.make_step()


job = Job()
