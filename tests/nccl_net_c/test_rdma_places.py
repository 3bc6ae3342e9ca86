"""NCCL counts a plugin's devices once. The count must hold through a take, and on the host of a restore."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.nccl_net_c.ranks import Connection, Rank
from tests.support.rdma_fabric import Fabric, Nic

HOSTS = {
    "a": "mlx5_0 mlx5_1 mlx5_2",
    "b": "mlx5_0 mlx5_1 mlx5_2",
    "other": "ibp3 ibp2 ibp1",
    "larger": "ibp0 ibp1 ibp2 ibp3",
    "smaller": "ibp0 ibp1",
}


@pytest.fixture
def fabric(tmp_path: Path) -> Fabric:
    hosts = {
        host: [Nic(name, rail) for rail, name in enumerate(names.split())] for host, names in HOSTS.items()
    }
    return Fabric(tmp_path / "fabric", hosts)


@pytest.fixture
def ranks(fabric: Fabric) -> Iterator[tuple[Rank, Rank]]:
    made = Rank(fabric, "a", NCCL_IB_DISABLE="01"), Rank(fabric, "b")
    yield made
    for rank in made:
        rank.end()


def devices(rank: Rank) -> list[str]:
    """The names of NCCL's devices."""
    pointers = [
        struct.unpack_from("P", rank.plugin("properties", k))[0] for k in range(rank.plugin("devices"))
    ]
    return [rank.read(pointer, 16).partition(b"\0")[0].decode() for pointer in pointers]


def restart(rank: Rank, *, finalize: bool) -> None:
    if finalize:
        rank.plugin("finalize")
        rank.init()
    else:
        rank.ask("quiesce")
        rank.ask("resume")


@pytest.mark.parametrize("finalize", [True, False])
@pytest.mark.parametrize("fault", ["down", "unlisted"])
def test_a_dead_rail_keeps_its_place(
    fabric: Fabric, ranks: tuple[Rank, Rank], fault: str, finalize: bool
) -> None:
    rank, peer = ranks
    rank.init(), peer.init()
    fabric.set("a/mlx5_0", **{fault: 1})
    restart(rank, finalize=finalize)
    assert devices(rank) == HOSTS["a"].split()
    connection = Connection(rank, peer)
    connection.carry()
    assert rank.rails() != ["mlx5_0"]
    assert "mlx5_0" in [lane["nic"] for lane in backups(Connection(rank, peer, (1, 1)))]
    fabric.set("a/mlx5_0", **{fault: 0})
    connection.until(lambda: "mlx5_0" in rank.rails())
    connection.carry()


def backups(connection: Connection) -> list[dict[str, str]]:
    comms = connection.sender.ask("stats")["communicators"]
    return next(comm["lanes"][1:] for comm in comms if comm["device"] == 1)


@pytest.mark.parametrize("finalize", [True, False])
@pytest.mark.parametrize(
    ("host", "expected"),
    [("other", "ibp3 ibp2 ibp1"), ("larger", "ibp0 ibp1 ibp2"), ("smaller", "ibp0 ibp1 mlx5_0")],
)
def test_another_host(
    fabric: Fabric, ranks: tuple[Rank, Rank], host: str, expected: str, finalize: bool
) -> None:
    rank = ranks[0]
    rank.init()
    fabric.bind(host, "/proc/self/ns/net")
    restart(rank, finalize=finalize)
    assert devices(rank) == expected.split()
    Connection(rank, rank, (2, 2)).carry()


def test_a_name_that_libibverbs_has_cached_is_not_believed(fabric: Fabric, ranks: tuple[Rank, Rank]) -> None:
    rank, peer = ranks
    rank.init(), peer.init()
    classes = fabric.sysfs("a") / "class"
    (classes / "infiniband/mlx5_0").rename(classes / "infiniband/ibp9")
    (classes / "infiniband_verbs/uverbs0/ibdev").write_text("ibp9\n")
    restart(rank, finalize=True)
    assert devices(rank) == ["ibp9", "mlx5_1", "mlx5_2"]
    Connection(rank, peer).carry()
    assert rank.rails() == ["ibp9"]
