"""A worker runs where the pages are."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from cw_snapshot.snapshot.process.attributes import numa_nodes, numa_policies
from cw_snapshot.snapshot.process.attributes.records import NumaPolicy


def test_the_kernel_tells_the_node_of_memory_and_of_a_file() -> None:
    with numa_policies.thread_policy(NumaPolicy(numa_policies.BIND, (0,))):
        memory, fd = np.ones(40 << 20, np.uint8), os.memfd_create("arena")
        os.write(fd, memory[: 1 << 20])
    assert numa_nodes.node_of_process(os.getpid(), [(memory.ctypes.data, memory.size)]) == 0
    assert numa_nodes.node_of_process(os.getpid(), [(4096, 4096)]) is None
    assert numa_nodes.node_of_file(fd, [(0, 1 << 20)]) == 0
    os.close(fd)


@pytest.mark.parametrize(("nodes", "usual"), [([1, 1, 1, 0, -2, -2], 1), ([0, 1, 0, 1], None), ([], None)])
def test_spread_pages_have_no_node(nodes: list[int], usual: int | None) -> None:
    assert numa_nodes.usual_node(nodes) == usual


def test_a_thread_keeps_to_the_cpus_that_it_may_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    allowed = os.sched_getaffinity(0)
    monkeypatch.setattr(numa_nodes, "NODES", tmp_path)
    for node, cpus in enumerate([f"{max(allowed)},4000-4003\n", "4004\n", "\n"]):
        (tmp_path / f"node{node}").mkdir()
        (tmp_path / f"node{node}" / "cpulist").write_text(cpus)

    def cpus_on(node: int | None) -> set[int]:
        with ThreadPoolExecutor(1, initializer=numa_nodes.run_on, initargs=[node]) as thread:
            return thread.submit(os.sched_getaffinity, 0).result()

    assert list(map(cpus_on, (0, 1, 2, None))) == [{max(allowed)}, allowed, allowed, allowed]
