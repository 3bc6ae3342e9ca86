"""Locked connections are silent, now and after their owner has died. Each test has a network of its own."""

from __future__ import annotations

import ctypes
import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace

import pytest

from cw_snapshot.coordinator.node.jobs.stale_redirects import RedirectTables
from cw_snapshot.coordinator.records.jobs.local import JobNotFoundError, JobStore
from cw_snapshot.snapshot.kernel.net import conntrack, nft
from cw_snapshot.snapshot.kernel.work_folder import WorkFolder
from cw_snapshot.snapshot.network import lock, netns, socket_peers
from cw_snapshot.snapshot.network.translation import old_addresses
from cw_snapshot.snapshot.process.guard import Guard, repair_job
from tests.support.mover import on

pytestmark = pytest.mark.root
_CLONE_NEWNET = 0x40000000
_PORT = 7000
_TCP_REPAIR = 19


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    libc = ctypes.CDLL(None)
    with Path("/proc/thread-self/ns/net").open() as home:
        assert libc.unshare(_CLONE_NEWNET) == 0
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            with socket.create_server(("::", _PORT), family=socket.AF_INET6, dualstack_ipv6=True) as sock:
                yield sock
        finally:
            assert libc.setns(home.fileno(), _CLONE_NEWNET) == 0


def lock_as_seen(sock: socket.socket) -> None:
    local, remote = (
        ip_address(e[0].removeprefix("::ffff:")) for e in (sock.getsockname(), sock.getpeername())
    )
    nft.apply(lock.rules("held", [lock.Connection(local, sock.getsockname()[1], remote, _PORT)]))


def hears_nothing(sock: socket.socket) -> None:
    with pytest.raises(BlockingIOError):  # loopback delivers at once
        sock.recv(1, socket.MSG_DONTWAIT)


@pytest.mark.parametrize("address", ["127.0.0.1", "::1", "::ffff:127.0.0.1"])
@pytest.mark.parametrize("already_dead", [False, True])
def test_a_guard_leaves_no_orphan(listener: socket.socket, address: str, *, already_dead: bool) -> None:
    with socket.create_connection((address, _PORT)) as sock:
        lock_as_seen(sock)
        sock.send(b"never delivered")
        tree = subprocess.Popen(["sleep", "300"], pass_fds=[sock.fileno()])
    work = WorkFolder(f"orphans-{os.getpid()}")
    guard = Guard(work, "restore", os.getpid(), give_up=timedelta(seconds=1), log=Path(os.devnull))
    try:
        guard.record_root(tree.pid)
        guard.record_lock_table("held")
        if already_dead:
            tree.kill()
            tree.wait()
        repair_job(work.path)
    finally:
        work.remove()
        guard.close()
        tree.kill()
        tree.wait()
    assert not nft.tables()
    assert not [flow for flow in socket_peers.flows() if flow.remote_port == _PORT]
    with listener.accept()[0] as peer:
        hears_nothing(peer)


def test_a_lock_matches_a_redirected_connection(listener: socket.socket) -> None:
    old_addresses.install(old_addresses.table_name("job"), {"127.0.0.9": "127.0.0.2"}, nat=True)
    with socket.create_connection(("127.0.0.9", _PORT)) as sock, listener.accept()[0] as peer:
        assert peer.getsockname()[0] == "::ffff:127.0.0.2"
        lock_as_seen(sock)
        for sender, receiver in ((sock, peer), (peer, sock)):
            sender.send(b"x")
            hears_nothing(receiver)
        lock.release("held")
        assert sock.recv(1) == peer.recv(1) == b"x"


def test_a_connection_from_before_is_not_redirected(listener: socket.socket) -> None:
    """Such as that of a killed rank to a dead node."""
    with socket.create_connection(("127.0.0.9", _PORT), 30) as sock, listener.accept()[0] as peer:
        old_addresses.install(old_addresses.table_name("job"), {"127.0.0.9": "127.0.0.2"}, nat=True)
        peer.settimeout(30)
        sock.send(b"x")
        assert peer.recv(1) == b"x"


@pytest.mark.parametrize("old", ["{}9", f"tcp {{}}9 {_PORT}"])
@pytest.mark.parametrize("net", ["127.0.0.", "fd00::"])
def test_a_connection_to_a_dead_node_misleads_no_later_one(
    listener: socket.socket, net: str, old: str
) -> None:
    """Its tracked entry outlives it, and the next one may get its source port."""
    for host in "1239" if ":" in net else "":
        subprocess.run(["ip", "address", "add", f"{net}{host}/128", "dev", "lo", "nodad"], check=True)

    def reached(targets: dict[str, str]) -> str:
        old_addresses.reset(old_addresses.table_name("job"), targets, nat=True)
        source = (f"{net}1", 7001)
        with socket.create_connection((f"{net}9", _PORT), 10, source) as sock, listener.accept()[0] as peer:
            for end in (sock, peer):
                end.setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR, 1)  # closes without a packet
            return peer.getsockname()[0].removeprefix("::ffff:")

    # It keeps connection tracking on.
    old_addresses.install(old_addresses.table_name("neighbour"), {f"{net}8": f"{net}2"}, nat=True)
    with socket.create_connection((f"{net}1", _PORT), 10), listener.accept()[0]:
        assert reached({old.format(net): f"{net}2"}) == f"{net}2"
        assert reached({old.format(net): f"{net}3"}) == f"{net}3"
        assert reached({}) == f"{net}9"
        assert [ends[3] for ends, _ in conntrack.flows(socket.IPPROTO_TCP)] == [_PORT, _PORT]


@pytest.mark.parametrize("net", ["127.0.0.", "fd00::"])
def test_former_addresses_change_by_element(listener: socket.socket, net: str) -> None:
    for host in "23789" if ":" in net else "":
        subprocess.run(["ip", "address", "add", f"{net}{host}/128", "dev", "lo", "nodad"], check=True)

    def reached(host: str) -> str:
        with socket.create_connection((net + host, _PORT), 10), listener.accept()[0] as peer:
            return peer.getsockname()[0][-1]

    table = old_addresses.table_name("job")
    before = {f"{net}{host}": f"{net}2" for host in range(7, 99)}
    old_addresses.install(table, before | {f"tcp {net}7 {_PORT}": f"{net}3"}, nat=True)
    assert old_addresses.read_map(table) == before
    after = before | {f"{net}8": f"{net}3"}
    del after[f"{net}9"]
    commands = old_addresses.rules(table, after, present=before, nat=True)
    assert f"{net}7" not in commands
    for _ in range(2):  # as two trees of one node do
        nft.apply(commands)
        assert list(map(reached, "789")) == ["2", "3", "9"]
    nft.apply("flush ruleset")
    old_addresses.update(table, before, after, nat=True)
    assert old_addresses.read_map(table) == after


def test_a_table_that_replaces_an_older_releases_redirects_nobody(listener: socket.socket) -> None:
    table = old_addresses.table_name("job")
    former = {"127.0.0.9": "127.0.0.2"}
    old_addresses.install(table, former, nat=True)
    old_addresses.reset(table, former | {f"tcp 127.0.0.8 {_PORT}": "127.0.0.2"}, nat=False)
    assert old_addresses.read_map(table) == former
    for address in ("127.0.0.8", "127.0.0.9"):
        with socket.create_connection((address, _PORT)), listener.accept()[0] as peer:
            assert peer.getsockname()[0] == f"::ffff:{address}"


@pytest.mark.usefixtures("listener")
def test_an_agent_in_a_pod_removes_its_own_jobs_tables_from_the_node(monkeypatch, tmp_path: Path) -> None:
    def find(_store: JobStore, job: str) -> SimpleNamespace:
        if job == "another-agents":
            raise JobNotFoundError(job=job)
        return SimpleNamespace(runs=job == "running")

    for job in ("another-agents", "ended", "running"):
        old_addresses.install(old_addresses.table_name(job), {"127.0.0.9": "127.0.0.2"}, nat=False)
    monkeypatch.setattr(JobStore, "find", find)
    with Path("/proc/thread-self/ns/net").open() as node:
        monkeypatch.setattr(netns, "NODE_NETWORK", Path(f"/proc/self/fd/{node.fileno()}"))
        monkeypatch.setattr(netns, "in_pod_network", lambda: True)
        assert ctypes.CDLL(None).unshare(_CLONE_NEWNET) == 0
        RedirectTables(tmp_path, lambda _: False).remove_unused()
        with netns.network_at(netns.NODE_NETWORK):
            assert old_addresses.jobs_with_tables() == ["another-agents", "running"]


def test_a_spared_port_is_not_redirected(listener: socket.socket) -> None:
    old_addresses.install(old_addresses.table_name("job"), {"127.0.0.9": "127.0.0.2"}, nat=True)
    old_addresses.exempt_port(_PORT)
    with socket.create_connection(("127.0.0.9", _PORT)), listener.accept()[0] as peer:
        assert peer.getsockname()[0] == "::ffff:127.0.0.9"


@pytest.mark.usefixtures("listener")
def test_a_spared_udp_port_is_not_redirected() -> None:
    old_addresses.install(old_addresses.table_name("job"), {"127.0.0.9": "127.0.0.2"}, nat=True)
    old_addresses.exempt_port(_PORT, "udp")
    with socket.socket(type=socket.SOCK_DGRAM) as decider, socket.socket(type=socket.SOCK_DGRAM) as asker:
        decider.bind(("127.0.0.9", _PORT))
        decider.settimeout(30)
        asker.sendto(b"x", decider.getsockname())
        assert decider.recv(1) == b"x"


def test_a_fork_in_another_namespace_leaves_no_thread_of_the_tests_there() -> None:
    """gRPC restarts its threads after a fork, unless `start_grpc_threads` has told it not to."""
    with on(None):
        foreign = Path("/proc/thread-self/ns/net").readlink()
        subprocess.run(["true"], preexec_fn=os.getpid, check=True)
    for task in Path("/proc/self/task").iterdir():
        with suppress(FileNotFoundError):
            assert (task / "ns/net").readlink() != foreign
