"""Calls of libibverbs that block on a dead rail."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.nccl_net_c.ranks import Cluster
from tests.support.rdma_fabric import Fabric


@pytest.mark.parametrize("host", ["a", "b"])
@pytest.mark.parametrize("call", ["connect", "destroy"])
def test_a_rail_that_blocks_delays_no_other(tmp_path: Path, host: str, call: str) -> None:
    fabric = Fabric(tmp_path / "fabric")
    with Cluster(fabric) as cluster:
        connection = cluster.connect()
        fabric.set(f"{host}/mlx5_[01]", tx_loss=100, **{f"slow_{call}_ms": 3_600_000})
        connection.carry()
        # After a stall of the machine it shows no rail as up until its next tick.
        connection.until(lambda: connection.sender.rails() == ["mlx5_2"])
        fabric.mend()
        connection.close()
        assert fabric.get("*", "contexts") == fabric.get("*", "qps") == 0
