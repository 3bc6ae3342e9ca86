"""Probing the addresses of a rank that has a network of its own, as in a container."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.snapshot.gpu.nccl import bootstrap_paths
from cw_snapshot.snapshot.gpu.nccl.status import NcclStatus

pytestmark = pytest.mark.root

NETWORK = """ip link set lo up; ip link add eth0 type veth peer name eth1
ip address add 192.0.2.1/32 dev eth0; ip address add 192.0.2.2/32 dev eth1; exec "$@" """
RANK = "import sys; print(flush=True); sys.stdin.read()"
PATIENCE = timedelta(seconds=30)


@pytest.fixture
def rank() -> Iterator[NcclStatus]:
    command, pipe = (
        ["unshare", "-n", "sh", "-ec", NETWORK, "sh", sys.executable, "-ISc", RANK],
        subprocess.PIPE,
    )
    with subprocess.Popen(command, stdin=pipe, stdout=pipe) as process:
        assert process.stdout and process.stdout.readline()
        yield {"pid": process.pid, "comms": [{"id": "A"}], "address": "192.0.2.2", "settings": {}}


def test_only_our_own_listeners_count_and_nothing_stays(rank: NcclStatus) -> None:
    table = Path(f"/proc/{rank['pid']}/net/tcp")
    before = table.read_text().count("\n")
    with bootstrap_paths.listening([rank]) as [site]:
        assert site.address == "192.0.2.2"
        targets = {nic: [*door, site.token] for nic, door in site.listeners.items()}
        targets["another machine"] = [*site.listeners["eth0"], "0" * len(site.token)]
        assert sorted(site.reachable_nics(targets, PATIENCE)) == ["", "eth0", "eth1"]
    assert table.read_text().count("\n") == before


def test_an_address_that_is_gone_and_nics_that_the_job_may_not_use(rank: NcclStatus) -> None:
    moved = rank | {"address": "192.0.2.9", "settings": {"NCCL_SOCKET_IFNAME": "=eth1"}}
    with bootstrap_paths.listening([moved, moved | {"address": "fe80::1"}, rank | {"comms": []}]) as [site]:
        assert list(site.listeners) == ["eth1"]
