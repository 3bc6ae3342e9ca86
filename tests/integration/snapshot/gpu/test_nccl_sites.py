"""Probing the addresses of a rank that has a network of its own, as in a container."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.coordinator.node.phases.communicators import _group_json
from cw_snapshot.snapshot.gpu.nccl import bootstrap_paths
from cw_snapshot.snapshot.gpu.nccl.status import NcclStatus

pytestmark = pytest.mark.root

NETWORK = """ip link set lo up; ip link add eth0 type veth peer name eth1
ip address add 192.0.2.1/32 dev eth0; ip address add 192.0.2.2/32 dev eth1; exec "$@" """
RANK = """import socket, sys
kept = [socket.create_server((address, 0)) for address in ["0.0.0.0"] * 4 + ["192.0.2.1"] + ["192.0.2.2"] * 3]
print(flush=True), sys.stdin.read()"""
PATIENCE = timedelta(seconds=30)


@pytest.fixture
def older() -> Iterator[NcclStatus]:
    """As an older library gives it."""
    command, pipe = (
        ["unshare", "-n", "sh", "-ec", NETWORK, "sh", sys.executable, "-ISc", RANK],
        subprocess.PIPE,
    )
    with subprocess.Popen(command, stdin=pipe, stdout=pipe) as process:
        assert process.stdout and process.stdout.readline()
        yield {"pid": process.pid, "comms": [{"id": "A"}]}


def test_only_our_own_listeners_count_and_nothing_stays(older: NcclStatus) -> None:
    table = Path(f"/proc/{older['pid']}/net/tcp")
    before = table.read_text().count("\n")
    with bootstrap_paths.listening([older]) as [site]:
        assert (site.address, _group_json(site)["binds"]) == ("192.0.2.2", False)
        targets = {nic: [*door, site.token] for nic, door in site.listeners.items()}
        targets["another machine"] = [*site.listeners["eth0"], "0" * len(site.token)]
        assert sorted(site.reachable_nics(targets, PATIENCE)) == ["", "eth0", "eth1"]
    assert table.read_text().count("\n") == before


def test_an_address_that_is_gone_and_nics_that_the_job_may_not_use(older: NcclStatus) -> None:
    newer = older | {"address": "192.0.2.9", "settings": {"NCCL_SOCKET_IFNAME": "=eth1"}}
    with bootstrap_paths.listening([newer, newer | {"address": "fe80::1"}, older | {"comms": []}]) as [site]:
        assert list(site.listeners) == ["eth1"]
