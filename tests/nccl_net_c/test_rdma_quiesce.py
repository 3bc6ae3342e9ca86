"""`quiesce` and `resume` beneath live RDMA connections, as in a take that keeps the communicators."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from cw_snapshot.snapshot import native
from cw_snapshot.snapshot.gpu.nccl.plugin_control import PluginRefusedError
from tests.nccl_net_c.rank import ARENA, THROUGH_PCIE
from tests.nccl_net_c.ranks import Cluster, Connection, Rank
from tests.support import real_nccl
from tests.support.open_files import open_files
from tests.support.rdma_fabric import Fabric, Nic

HOSTS = {
    "a": "mlx5_0 mlx5_1",
    "b": "mlx5_0 mlx5_1",
    "other": "ibp9 ibp7",
    "grown": "mlx5_0 mlx5_1 mlx5_2",
}


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.setenv("CWSNAP_NET_SUSPECT_MS", "30000")
    hosts = {host: [Nic(name, n) for n, name in enumerate(names.split())] for host, names in HOSTS.items()}
    with Cluster(Fabric(tmp_path / "fabric", hosts)) as made:
        yield made


@pytest.fixture
def faults(tmp_path: Path) -> Path:
    return tmp_path / "faults"


@pytest.fixture
def on_gpus(cluster: Cluster, faults: Path) -> Connection:
    """Both ends have memory of the stand-in for CUDA, in a job that keeps its communicators."""
    connection = cluster.connect(
        CWSNAP_NCCL_KEEP="1",
        FAKE_CUDA_DMABUF="pcie",
        FAKE_CUDA_FAULTS=str(faults),
        LD_PRELOAD=str(native.nccl_library()),
        LD_LIBRARY_PATH=f"{cluster.fabric.folder}/lib:{real_nccl.libraries()[0].parent}",
    )
    connection.sender.use_memory(connection.sending, "cuda")
    connection.receiver.use_memory(connection.receiving, "cuda")
    return connection


def tell(cluster: Cluster, line: str) -> None:
    for rank in cluster.ranks:
        rank.ask(line)


def dmabufs(rank: Rank) -> int:
    return sum("memfd:" in name and "dmabuf" in name for name in open_files(rank.process.pid))


@real_nccl.needed
def test_dmabufs_are_closed_and_exported_as_at_first(cluster: Cluster, on_gpus: Connection) -> None:
    """The stand-in exports only in the context of the memory's GPU."""
    received = on_gpus.receive(5)
    assert [(dmabufs(rank), rank.obstacle()) for rank in cluster.ranks] == [(1, None)] * 2
    tell(cluster, "quiesce")
    assert received.result() is None
    assert (cluster.fabric.get("*", "contexts"), list(map(dmabufs, cluster.ranks))) == (0, [0, 0])
    tell(cluster, "resume")
    on_gpus.check(received, on_gpus.send(b"hello"), b"hello")
    made = [call for call in cluster.fabric.calls("reg_*") if call["length"] == ARENA][4:]
    assert [(call["call"], call["export_flags"]) for call in made] == [("reg_dmabuf_mr", THROUGH_PCIE)] * 8


def test_a_dmabuf_of_unknown_origin_stays_open_and_is_an_obstacle(cluster: Cluster) -> None:
    connection = cluster.connect()
    sender = connection.sender
    sender.use_memory(connection.sending, "dmabuf")
    assert b"dma-buf" in sender.obstacle()
    tell(cluster, "quiesce")
    tell(cluster, "resume")
    connection.carry()
    sender.use_memory(connection.sending, "host")
    assert sender.obstacle() is None


@real_nccl.needed
def test_an_export_that_would_fail_refuses_the_quiesce(on_gpus: Connection, faults: Path) -> None:
    faults.write_text("dmabuf -1 1\n")
    with pytest.raises(PluginRefusedError, match="does not export"):
        on_gpus.sender.ask("quiesce")
    on_gpus.carry()
    assert b"dma-buf" in on_gpus.sender.obstacle()


@real_nccl.needed
def test_a_failure_to_export_or_register_fails_the_resume(
    cluster: Cluster, on_gpus: Connection, faults: Path
) -> None:
    received = on_gpus.receive(5)
    receiver = on_gpus.receiver
    receiver.ask("quiesce")
    faults.write_text("dmabuf -1 1 once\n")
    cluster.fabric.set("b/*", fail_dmabuf=-1)
    for why in ("does not export", "can't register the job's memory"):
        with pytest.raises(PluginRefusedError, match=why):
            receiver.ask("resume")
        assert (cluster.fabric.get("b/*", "contexts"), dmabufs(receiver), received.result()) == (0, 0, None)
    cluster.fabric.mend("b/mlx5_1")  # a backup is enough
    receiver.ask("resume")
    on_gpus.check(received, on_gpus.send(b"hello"), b"hello")


@pytest.mark.parametrize(("host", "home"), [("other", "ibp9"), ("grown", "mlx5_0")])
def test_connections_come_back_on_other_ports(cluster: Cluster, host: str, home: str) -> None:
    connection = cluster.connect()
    received = connection.receive(5)
    tell(cluster, "quiesce")
    cluster.fabric.bind(host, "/proc/self/ns/net")
    tell(cluster, "resume")
    connection.check(received, connection.send(b"hello"), b"hello")
    assert connection.sender.rails() == [home]
    assert cluster.fabric.get(f"{host}/*", "writes_imm")


@pytest.mark.slow
def test_a_peer_that_comes_back_late_is_no_outage(cluster: Cluster) -> None:
    """Until its restore, the peer's new host refuses connections. It then greets before it dials."""
    connection = cluster.connect(CWSNAP_NET_GONE_S="2")
    sender = connection.sender
    receiver = connection.receiver
    ports = [rank.ask("quiesce")["port"] for rank in (sender, receiver)]
    made = len(cluster.fabric.calls("create_qp"))
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        tell(cluster, f"remap 127.0.0.1 127.0.0.1/{refusing.getsockname()[1]}")
        tell(cluster, "resume")
        time.sleep(3)
        assert len(cluster.fabric.calls("create_qp")) == made
        receiver.ask(f"remap 127.0.0.1 127.0.0.1/{ports[0]}")
        time.sleep(0.7)
        sender.ask(f"remap 127.0.0.1 127.0.0.1/{ports[1]}")
    connection.carry()
    for rank in cluster.ranks:
        [comm] = rank.ask("stats")["communicators"]
        assert not any(lane["failures"] for lane in comm["lanes"] + comm["control_lanes"])
