"""An S3 server in a network namespace of its own, behind a link with a delay and a limited rate."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from cw_snapshot._system import libc
from cw_snapshot.lab import namespaces
from tests.support.s3 import servers

ROUND_TRIP_MS = 25
_LARGEST_PACKET = 64 << 10


@contextmanager
def inside(namespace: Path) -> Iterator[None]:
    """Put this thread, and what it starts meanwhile, into the network namespace that this file stands for."""
    with Path("/proc/thread-self/ns/net").open() as home, namespace.open() as other:
        libc.setns(other.fileno(), 0)
        try:
            yield
        finally:
            libc.setns(home.fileno(), 0)


def _set_up_end(interface: str, address: str, route: str, megabits: int, mtu: int) -> None:
    # A long queue, so that no packet is lost while the relay waits for a processor.
    up = [f"address add {address} dev {interface}", f"link set {interface} mtu {mtu} txqueuelen 10000 up"]
    namespaces.batch([*up, f"route add {route} dev {interface} quickack 1 congctl cubic"])
    # Large packets, as on a fast link. Small ones keep the relay's processor busy, and BBR insists on them.
    Path("/proc/sys/net/ipv4/tcp_min_tso_segs").write_text(str(_LARGEST_PACKET // mtu))
    if megabits:
        limit = f"qdisc replace dev {interface} root tbf rate {megabits}mbit burst 512kb latency 100ms"
        namespaces.run(["tc", *limit.split()])


@contextmanager
def store_behind_link(
    clients: Path, addresses: Sequence[str], megabits: int, mtu: int = 1500
) -> Iterator[servers.Server]:
    """Start an empty SeaweedFS.

    :param clients: the network namespace that gets the link's far end, and a route to the server.
    :param addresses: that of the server, and that of the far end.
    :param megabits: a second, in each direction; 0 for no limit.
    """
    server_address, far_address = addresses
    name = f"cwbench{os.getpid()}-store"
    with ExitStack() as made:
        folder = Path(made.enter_context(tempfile.TemporaryDirectory()))
        source = Path(__file__).with_name("delay_relay.c")
        subprocess.run(["cc", "-O2", "-o", folder / "relay", source], check=True)
        made.callback(namespaces.delete, [name])
        namespaces.ip("netns", "add", name)
        with inside(Path("/run/netns", name)):
            command = [str(folder / "relay"), "near", "far", str(ROUND_TRIP_MS * 500)]
            relay = made.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            made.callback(relay.kill)
            assert relay.stdout is not None and relay.stdout.readline()
            namespaces.batch(["link set lo up", f"link set far netns {clients}"])
            _set_up_end("near", server_address, "default", megabits, mtu)
            server = made.enter_context(servers.running(servers.seaweedfs(folder / "s3", server_address)))
        with inside(clients):
            _set_up_end("far", far_address, server_address, megabits, mtu)
        yield server
