"""What a message costs in the RDMA transport, in counts. benchmarks/rdma_cpu.py measures its time."""

from __future__ import annotations

import pytest

from benchmarks.rdma_cpu import NCCL, OURS, TRAFFIC, Proxy, Traffic
from tests.support import real_nccl

MESSAGES = 4096
each_traffic = pytest.mark.parametrize("traffic", TRAFFIC.values(), ids=[n[1:] or "large" for n in TRAFFIC])


@pytest.fixture(scope="module")
def proxy(tmp_path_factory: pytest.TempPathFactory) -> Proxy:
    return Proxy(tmp_path_factory.mktemp("proxy"), watch=True)


@pytest.mark.quick("rdma")
@each_traffic
def test_no_system_call_allocation_or_lock(proxy: Proxy, traffic: Traffic) -> None:
    (turn,) = proxy.run(traffic, MESSAGES, 1, OURS)[OURS]
    assert turn["sends"] >= 1
    assert (turn["system_calls"], turn["allocations"], turn["locks"]) == (0, 0, 0)


@real_nccl.needed
@each_traffic
def test_as_many_work_requests_as_nccls_own_transport(proxy: Proxy, traffic: Traffic) -> None:
    turns = proxy.run(traffic, MESSAGES, 1, OURS, NCCL)
    ours, theirs = ([turns[name][0][n] for n in ("posts", "sends", "receives")] for name in (OURS, NCCL))
    assert ours == theirs
