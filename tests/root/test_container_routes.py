"""Locks and translations of a tree that has a network of its own and no cw-init, as behind a cw-standby."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta

import pytest

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.kernel.net import nft
from cw_snapshot.snapshot.migration.paused_tree import PausedTree
from cw_snapshot.snapshot.network import lock, routes
from cw_snapshot.snapshot.network.netns import network_of
from cw_snapshot.snapshot.network.translation import old_addresses, route_records
from cw_snapshot.snapshot.network.translation.real_addresses import AddressResolver
from cw_snapshot.snapshot.network.translation.route_holder import RouteHolder
from cw_snapshot.snapshot.network.translation.route_records import Flow
from tests.support.engine import alive, eventually

pytestmark = pytest.mark.root
HERE, OLD, NEW = "127.0.0.1", "127.0.0.2", "127.0.0.3"


@dataclass
class Box:
    standby: int
    root: int

    def tables(self) -> set[str]:
        with network_of(self.standby):
            return {name for _, name in nft.tables()}

    def paused(self, table: str = "") -> PausedTree:
        os.kill(self.root, signal.SIGSTOP)
        paused = PausedTree.of(trees.find(self.root), timedelta(seconds=60), table=table)
        return PausedTree.from_json(paused.to_json())

    def end_tree(self) -> None:
        os.kill(self.root, signal.SIGKILL)
        eventually("the tree has ended", lambda: not alive(self.root))


@pytest.fixture
def box() -> Iterator[Box]:
    script = "ip link set lo up; sleep 600 & echo $!; read -r _; kill -9 %1 2>/dev/null; wait"
    command = ["unshare", "--net", "bash", "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as standby:
        yield Box(standby.pid, int(standby.stdout.readline()))


def changes(**given):
    nothing = {name: [] for name in ("own", "aliases", "connections", "retired", "redirects")}
    return nothing | {"moves": {OLD: NEW}, "former": None, "here": [HERE]} | given


def holder_of(folder) -> int:
    for pid in filter(str.isdecimal, os.listdir(procfs.PROC)):
        with suppress(OSError):
            if os.fsencode(folder) in (procfs.PROC / pid / "cmdline").read_bytes().split(b"\0"):
                return int(pid)
    raise LookupError(folder)


def test_a_fence_is_switched_and_kept_in_the_container(box):
    with network_of(box.root), socket.create_server((OLD, 0)) as server:
        client = socket.create_connection(server.getsockname(), source_address=(HERE, 0))
        flow = Flow("tcp", *client.getsockname(), *client.getpeername())
        told = changes(connections=[list(flow)])
        peer = server.accept()[0]
    with client, peer:
        in_worker = routes.TreeRoutes("job", 0, route_records.top_process(box.root))
        in_worker.prepare()
        paused = box.paused()
        in_worker.fence(told)
        assert route_records.of_process(box.root).fenced

        routes.TreeRoutes("job", 0, paused.top).switch(told)  # as the agent does, from the prepared record
        paused.resume()
        assert not route_records.of_process(box.root).fenced
        assert AddressResolver(box.root).remote(flow) == NEW
        folder = route_records.folder_of(box.root)
        table = RouteHolder(folder).table
        assert table in box.tables()
        assert ("inet", table) not in nft.tables()

        os.kill(holder_of(folder), signal.SIGKILL)
        with network_of(box.root):
            nft.apply(f"delete table inet {table}\n")
        eventually("both tables are gone", lambda: not box.tables())
        both = {table, f"{table}-held"}  # the killed holder's lock may outlast its table
        eventually("they are back", lambda: routes.maintain([box.standby]) or box.tables() == both)

    box.end_tree()
    eventually("the standby's next tree would find nothing", lambda: not (box.tables() or folder.exists()))


def test_redirected_connections_are_resolved_in_the_container(box):
    with network_of(box.root), socket.create_server((NEW, 0)) as server:
        old_addresses.install(old_addresses.table_name("job"), {OLD: NEW}, nat=True)
        client = socket.create_connection((OLD, server.getsockname()[1]))
        peer = server.accept()[0]
    with client, peer:
        assert (
            AddressResolver(box.root).remote(Flow("tcp", *client.getsockname(), *client.getpeername())) == NEW
        )


@pytest.mark.parametrize("action", ["unlock", "discard", "discard again"])
def test_a_lock_is_removed_from_the_container(box, action):
    table = lock.migration_table(f"box{box.root}")
    with network_of(box.root):
        nft.apply(f"add table inet {table}\n")
    paused = box.paused(table)
    if action == "discard again":
        box.end_tree()
    getattr(paused, action.split()[0])()
    assert box.tables() == set()
    assert alive(box.standby)
    assert alive(box.root) == (action == "unlock")


def test_nothing_is_left_to_do_in_a_container_that_is_gone(box):
    replace(box.paused("cw-move-gone"), network=1).discard()
    assert not alive(box.root)
