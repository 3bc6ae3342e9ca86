"""Checked traffic over the RDMA transport on the stand-in for libibverbs, and seeded faults in its way."""

from __future__ import annotations

import json
import os
import random
import re
import struct
import subprocess
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

from cw_snapshot.snapshot.gpu.nccl import plugin_control
from tests.support.engine import eventually
from tests.support.rdma_fabric import Fabric

RAILS = 3
SUSPECT_MS = 20
RECEIVER, SENDER = "a", "b"
# A returned buffer is watched for longer than any packet is delayed; some messages are above the threshold of
# adaptive routing.
TRAFFIC = ("messages=0", "largest=12000", "rate=400", "rest=80", "linger=400", "ll=1", "pause=2000", "log=1")


class TrafficEndedError(AssertionError):
    """An end has exited; the text is the last that both said."""


class Stream:
    """Two processes of traffic.cc. Connection k is at home on rail k."""

    def __init__(self, folder: Path, fabric: Fabric, connections: int) -> None:
        self.folder, self.fabric, self.connections = folder, fabric, connections
        self.ends: dict[str, subprocess.Popen[str]] = {}

    def log(self, host: str) -> str:
        return (self.folder / f"{host}.log").read_text()

    def check(self) -> None:
        if any(end.poll() for end in self.ends.values()):
            raise TrafficEndedError("\n".join(f"{host}:\n{self.log(host)[-6000:]}" for host in self.ends))

    def received(self) -> tuple[int, ...]:
        """Messages, for each connection."""
        self.check()
        return struct.unpack_from(f"{self.connections}q", (self.folder / "board").read_bytes(), 8)

    def moves(self, messages: int = 1) -> None:
        """Wait until each connection has carried so many more."""
        before = self.received()
        eventually(
            "every connection carries messages",
            lambda: all(now >= then + messages for now, then in zip(self.received(), before, strict=True)),
            pause=0.005,
        )

    def ask(self, host: str, line: str) -> dict[str, Any]:
        """The answer of an end's control socket."""
        with suppress(plugin_control.PluginSilentError):
            if answer := plugin_control.request(self.ends[host].pid, line, timedelta(seconds=60)):
                return answer
        return eventually(f"{host}, which does not answer {line}, has exited", self.check)

    def communicators(self) -> list[dict[str, Any]]:
        """The sender's."""
        return sorted(self.ask(SENDER, "stats")["communicators"], key=lambda one: one["device"])

    def in_use(self) -> list[str]:
        return [lane["nic"] for one in self.communicators() for lane in one["lanes"] if lane["state"] == "up"]

    def failures(self) -> int:
        """Paths that were left because they had failed."""
        return sum(lane["failures"] for one in self.communicators() for lane in one["lanes"])

    def events(self, event: str) -> list[tuple[float, str]]:
        """When the sender has logged this, and of which rail."""
        line = rf"^([\d.]+) NET/cwsnap: (\w+) to the peer of \d+: {event}$"
        return [(float(at), rail) for at, rail in re.findall(line, self.log(SENDER), re.MULTILINE)]

    def end(self) -> dict[str, Any]:
        """Let both ends finish and close; returns the receiver's report."""
        with (self.folder / "board").open("r+b") as board:
            board.write(b"\1")
        eventually("both ends exit", lambda: self.check() or all(e.poll() == 0 for e in self.ends.values()))
        assert not self.fabric.violations()
        assert [self.fabric.get("*", left) for left in ("contexts", "qps", "cqs", "mrs")] == [0] * 4
        return json.loads((self.folder / f"{RECEIVER}.report").read_text())


@contextmanager
def stream(
    folder: Path,
    program: Sequence[str | Path],
    settings: Mapping[str, str] = {},
    *options: str,
    connections: int = RAILS,
    detour: Path | None = None,
    **network: Any,
) -> Iterator[Stream]:
    """Traffic that has begun. `program`: up to traffic.cc's PLUGIN. `detour`: another folder for the sender.
    `network`: as for `Fabric`."""
    folder.mkdir(exist_ok=True)
    (folder / "board").write_bytes(bytes(4096))
    if detour:
        (detour / "board").symlink_to(folder / "board")
    fabric = Fabric(folder / "fabric", hosts=(RECEIVER, SENDER), rails=RAILS, **network)
    made = Stream(folder, fabric, connections)
    ours = os.environ | {"CWSNAP_NET_TRANSPORT": "rdma", "CWSNAP_NET_IFNAME": "=lo"}
    ours["CWSNAP_NET_SUSPECT_MS"] = str(SUSPECT_MS)
    words = (*TRAFFIC, f"connections={connections}", f"devices={RAILS}", *options)
    try:
        for host, role, meeting in ((RECEIVER, "receive", folder), (SENDER, "send", detour or folder)):
            # The report lists every gap in the traffic. On a busy machine that is more than a pipe holds.
            with (folder / f"{host}.log").open("w") as log, (folder / f"{host}.report").open("w") as report:
                made.ends[host] = subprocess.Popen(
                    [*program, role, meeting, *words], env={**ours, **fabric.env(host), **settings},
                    stdout=report, stderr=log, text=True,
                )  # fmt: skip
        made.moves()
        yield made
    finally:
        for end in made.ends.values():
            end.kill()
            end.wait()


# The knob of the stand-in, and the values that are drawn for it.
KINDS: dict[str, Sequence[int]] = {
    **{
        f"{way}_{kind}": values
        for way in ("tx", "rx")
        for kind, values in {
            "loss": (5, 30, 100, 100),
            "data_loss": (30, 100),
            "ack_loss": (30, 100),
            "large_loss": (100,),
            "delay_ms": (5, 60, 100, 140, 300),
            "duplicates": (30, 100),
        }.items()
    },
    "down": (1,),
    "spine": (1,),
    "reorder": (1,),
    "fail_sends": (1, 3),
    "fail_acked": (1, 3),
    "fail_recvs": (1, 3),
}


@dataclass(frozen=True)
class Fault:
    host: str
    rail: str
    knob: str
    value: int

    @property
    def port(self) -> str:
        return f"{self.host}/{self.rail}"


def _fault(draw: random.Random, knob: str, in_use: Sequence[str]) -> Fault:
    """More often than not on a rail that is in use."""
    rails = [*in_use, *(f"mlx5_{rail}" for rail in range(RAILS))]
    rail = rails[int(draw.random() * len(rails))]
    return Fault(draw.choice((RECEIVER, SENDER)), rail, knob, draw.choice(KINDS[knob]))


def storm(traffic: Stream, seed: int, count: int, hold_ms: int = 5 * SUSPECT_MS) -> Counter[str]:
    """Make faults, up to four at a time, until `count` have hit; returns how many of each kind.

    A fault has hit if its rail was a connection's path when it began, and packets were sent there while it
    lasted. The others count for nothing, but are in the way of trials. Many rounds begin before the
    transport has got over the last one. Each round is a line in the file `faults`.
    """
    draw, fabric = random.Random(seed), traffic.fabric  # noqa: S311
    hits: Counter[str] = Counter()
    with (traffic.folder / "faults").open("w") as record:
        while hits.total() < count:
            in_use = traffic.in_use()
            faults = [_fault(draw, knob, in_use) for knob in draw.sample(list(KINDS), draw.randint(1, 4))]
            began = time.monotonic()
            for fault in faults:
                fabric.set(fault.port, **{fault.knob: fault.value})
            before = {fault: fabric.get(f"*/{fault.rail}", "tx_packets") for fault in faults}
            time.sleep(draw.uniform(0.2, 1) * hold_ms / 1000)
            for fault, packets in before.items():
                sent = fault.knob == "down" or fabric.get(f"*/{fault.rail}", "tx_packets") > packets
                hits[fault.knob] += fault.rail in in_use and sent
                fabric.set(fault.port, **{fault.knob: 0})
            said = " ".join(f"{fault.port}:{fault.knob}={fault.value}" for fault in faults)
            print(f"{began:.4f} {time.monotonic():.4f} {said}", file=record, flush=True)
            waits = draw.random() < 0.5
            if any("delay" in fault.knob and fault.value > 5 and fault.rail in in_use for fault in faults):
                traffic.moves(100)  # the next switch would mend a grant that a late one has spoiled
            elif waits:
                traffic.moves()
    return +hits
