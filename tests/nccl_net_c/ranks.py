"""The plugin over RDMA in processes on the hosts of a stand-in fabric, driven call by call from a test."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from cw_snapshot.snapshot.gpu.nccl import plugin_control
from cw_snapshot.snapshot.native import net_plugin
from examples.cwsnap_net import NetError, until
from tests.nccl_net_c import rank
from tests.support.rdma_fabric import Fabric

T = TypeVar("T")


class Rank:
    """A process that has loaded the plugin. It also has the methods of `rank.Calls`; begin with `init`."""

    def __init__(self, fabric: Fabric, host: str, version: int = 12, **variables: str) -> None:
        self.host = host
        self.log = fabric.folder / f"{host}-{id(self)}.log"
        chosen = {"CWSNAP_NET_TRANSPORT": "rdma", "CWSNAP_NET_IFNAME": "=lo", **variables}
        plugin = os.environ.get("TEST_NET_PLUGIN") or net_plugin()  # another build: sanitized, or broken
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-S", Path(rank.__file__), plugin, str(version)],
                env={**os.environ, **fabric.env(host), **chosen},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return partial(self._call, name)

    def _call(self, name: str, *arguments: Any) -> Any:
        assert self.process.stdin
        assert self.process.stdout
        self.process.stdin.write(pickle.dumps((name, arguments)))
        self.process.stdin.flush()
        code, result = pickle.load(self.process.stdout)  # noqa: S301 - our own pipe
        if code:
            raise NetError(name, code)
        return result

    def ask(self, line: str) -> dict[str, Any]:
        """Return the answer of its control socket."""
        answer = plugin_control.request(self.process.pid, line)
        assert answer is not None
        return answer

    def rails(self) -> list[str | None]:
        """Return the rail that each communicator uses."""
        return [
            next((lane["nic"] for lane in comm["lanes"] if lane["state"] == "up"), None)
            for comm in self.ask("stats")["communicators"]
        ]

    def end(self) -> None:
        if self.process.returncode is not None:
            return
        self.process.kill()
        self.process.communicate()
        sys.stderr.write(self.log.read_text())


@dataclass(frozen=True)
class Transfer:
    """A send or a receive, and its buffers: address and size."""

    rank: Rank
    request: int
    buffers: list[tuple[int, int]]

    def result(self) -> list[int] | None:
        return self.rank.result(self.request)  # type: ignore[no-any-return]

    def contents(self) -> list[bytes]:
        return [self.rank.read(*buffer) for buffer in self.buffers]

    def reuse(self) -> None:
        """Overwrite the buffers, as their owner may once the request is done."""
        for address, size in self.buffers:
            self.rank.write(address, b"!" * size)

    def undisturbed(self) -> bool:
        return self.contents() == [b"!" * size for _, size in self.buffers]


class Connection:
    """A communicator from one rank to another. `devices` are NCCL's choice at the two ends."""

    def __init__(self, sender: Rank, receiver: Rank, devices: tuple[int, int] = (0, 0)) -> None:
        self.sender, self.receiver = sender, receiver
        handle, listener = receiver.listen(devices[1])
        self.sending = self.receiving = None

        def connected() -> bool | None:
            self.sending = self.sending or sender.connect(handle, devices[0])
            self.receiving = self.receiving or receiver.accept(listener)
            return bool(self.sending and self.receiving) or None

        until(connected)
        receiver.close_listen(listener)

    def until(self, ask: Callable[[], T | None]) -> T:
        """Poll both ends until there is an answer other than None or False."""

        def polled() -> T | None:
            self.sender.poll()
            self.receiver.poll()
            answer = ask()
            return None if answer is False else answer

        return until(polled)

    def receive(self, *sizes: int) -> Transfer:
        """Begin a group whose tags count from 0. Each buffer is followed by a byte that must stay."""
        buffers = [(self.receiver.put(self.receiving, rank.UNWRITTEN * (n + 1)), n + 1) for n in sizes]
        places = [(address, size - 1, tag) for tag, (address, size) in enumerate(buffers)]
        request = self.until(lambda: self.receiver.irecv(self.receiving, places))
        return Transfer(self.receiver, request, buffers)

    def send(self, content: bytes, tag: int = 0) -> Transfer:
        """Begin a send. The plugin puts it off until its receive has begun."""
        buffer = self.sender.put(self.sending, content), len(content)
        request = self.until(lambda: self.sender.isend(self.sending, *buffer, tag))
        return Transfer(self.sender, request, [buffer])

    def wait(self, transfer: Transfer) -> list[int]:
        return self.until(transfer.result)

    def check(self, received: Transfer, sent: Transfer, content: bytes) -> None:
        assert self.wait(received)[0] == self.wait(sent)[0] == len(content)
        assert received.contents() == [content.ljust(received.buffers[0][1], rank.UNWRITTEN)]

    def carry(self, content: bytes = b"a message" * 100) -> None:
        """One message, checked."""
        self.check(self.receive(len(content)), self.send(content), content)

    def close(self) -> None:
        self.sender.close(self.sending, True)
        self.receiver.close(self.receiving, False)


class Cluster:
    """A fabric and the ranks on it. On leaving it they are ended, and none may have misused verbs."""

    def __init__(self, fabric: Fabric) -> None:
        self.fabric = fabric
        self.ranks: list[Rank] = []

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        for one in self.ranks:
            one.end()
        assert self.fabric.violations() == []

    def start(self, host: str, version: int = 12, **variables: str) -> Rank:
        self.ranks.append(Rank(self.fabric, host, version, **variables))
        self.ranks[-1].init()
        return self.ranks[-1]

    def connect(self, version: int = 12, **variables: str) -> Connection:
        """From a new rank on host a to one on host b."""
        return Connection(self.start("a", version, **variables), self.start("b", version, **variables))
