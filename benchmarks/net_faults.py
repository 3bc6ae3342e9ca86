"""Faults of the links between two nodes of a lab, drawn from a seed.

The tools that make them run all the time and read commands: a fault costs no new process.
"""

from __future__ import annotations

import os
import random
import signal
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from types import TracebackType

from cw_snapshot.lab import namespaces
from cw_snapshot.lab.topology import LabTopology


class Kind(StrEnum):
    """What happens to a link, or to a process."""

    PULLED = "cable pulled"
    OFF = "interface set down"
    SILENT = "all dropped, both ways"
    ONE_WAY = "all dropped, one way"
    LOSS = "30 % dropped"
    SLOW = "10 Mbit/s"
    ADDRESS = "address removed"
    FLAP = "flapping"
    ALL = "all links silent"
    PAUSE = "process stopped"


_WEIGHTS = dict.fromkeys(Kind, 10) | {Kind.ALL: 1, Kind.PAUSE: 3}


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault; the side is 0 or 1."""

    kind: Kind
    side: int
    nics: tuple[int, ...]
    seconds: float


def draw(dice: random.Random, free: Iterable[int], nics: int) -> Fault:
    """The next fault, at one of the links that have none."""
    (kind,) = dice.choices(list(_WEIGHTS), list(_WEIGHTS.values()))
    side, seconds = dice.randrange(2), dice.uniform(0.02, 0.3)
    if kind is Kind.ALL:
        return Fault(kind, side, tuple(range(nics)), seconds * 4)
    if kind is Kind.PAUSE:
        return Fault(kind, side, (), seconds)
    return Fault(kind, side, (dice.choice(sorted(free)),), seconds)


class Tool:
    """A program of iproute2 or nft that reads commands in a namespace."""

    def __init__(self, namespace: str, *words: str) -> None:
        command = [*namespaces.command_prefix(namespace), *words]
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
        )

    def do(self, *commands: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write("".join(f"{command}\n" for command in commands))
        self._process.stdin.flush()

    def end(self) -> str:
        """Wait for the last command; returns what was complained about."""
        return self._process.communicate()[1]


class Faults:
    """Makes faults between the first two nodes of a lab, and takes them back."""

    def __init__(self, plan: LabTopology, processes: tuple[int, int]) -> None:
        self._nodes = plan.members[:2]
        self._processes = processes
        batch = ("-force", "-batch", "-")
        self._switch = Tool(plan.switch, "ip", *batch)
        spaces = [node.namespace for node in self._nodes]
        self._ip = [Tool(space, "ip", *batch) for space in spaces]
        self._tc = [Tool(space, "tc", *batch) for space in spaces]
        self._nft = [Tool(space, "nft", "-i") for space in spaces]
        for nft in self._nft:
            nft.do("add table netdev faults")
            for port in self._nodes[0].nics:
                hook = f"type filter hook ingress device {port.nic} priority 0;"
                nft.do(f"add chain netdev faults {port.nic} {{ {hook} }}")

    def begin(self, fault: Fault) -> None:
        self._change(fault, on=True)

    def end(self, fault: Fault) -> None:
        self._change(fault, on=False)

    def _change(self, fault: Fault, *, on: bool) -> None:
        if fault.kind is Kind.PAUSE:
            with suppress(ProcessLookupError):
                os.kill(self._processes[fault.side], signal.SIGSTOP if on else signal.SIGCONT)
        for nic in fault.nics:
            self._change_link(fault, nic, on=on)

    def _change_link(self, fault: Fault, nic: int, *, on: bool) -> None:
        port = self._nodes[fault.side].nics[nic]
        match fault.kind:
            case Kind.PULLED:
                self._switch.do(f"link set {port.name} {'down' if on else 'up'}")
            case Kind.FLAP:
                self._switch.do(*(f"link set {port.name} {state}" for state in ("down", "up") * 3))
            case Kind.OFF:
                self._ip[fault.side].do(f"link set {port.nic} {'down' if on else 'up'}")
            case Kind.ADDRESS:
                self._ip[fault.side].do(f"address {'del' if on else 'add'} {port.ipv4} dev {port.nic}")
            case Kind.SLOW:
                limit = f"qdisc replace dev {port.nic} root tbf rate 10mbit burst 32kb latency 50ms"
                self._tc[fault.side].do(limit if on else f"qdisc del dev {port.nic} root")
            case _:
                which = "numgen random mod 100 < 30 " if fault.kind is Kind.LOSS else ""
                chain = f"netdev faults {port.nic}"
                sides = [fault.side] if fault.kind is Kind.ONE_WAY else [0, 1]
                for side in sides:
                    self._nft[side].do(f"add rule {chain} {which}drop" if on else f"flush chain {chain}")

    def __enter__(self) -> Faults:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        complaints = "".join(tool.end() for tool in (self._switch, *self._ip, *self._tc, *self._nft))
        if error is None and complaints:
            raise RuntimeError(f"faults that were none: {complaints}")
