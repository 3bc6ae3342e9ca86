"""What a take, a restore and `ps` cost the coordinator, and what a claim costs a group's first tree.

The coordinator is real, from its request to the commit. The agents are simulated in other processes, and all
report the same stored tree. Each node has 8 NICs with two addresses, and a restore moves to other nodes.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from multiprocessing import get_context
from pathlib import Path
from statistics import median_low
from typing import Any

import grpc
import numpy as np

from benchmarks.barrier import agents
from benchmarks.barrier_agents import SimulatedAgents
from benchmarks.report import Row
from benchmarks.scale.costs import Cost, growth, measured
from cw_snapshot.coordinator.cluster.jobs import current_tree_states
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.dedup.groups import GROUP_SIZE
from cw_snapshot.coordinator.dataplane.dedup.member import GroupMember
from cw_snapshot.coordinator.host.resource_limits import raise_descriptor_limit
from cw_snapshot.coordinator.host.runtime import wait_for
from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor
from cw_snapshot.coordinator.operations.executor import NoProgress
from cw_snapshot.coordinator.operations.requests import RestoreRequest, TakeRequest
from cw_snapshot.coordinator.operations.restore import restore
from cw_snapshot.coordinator.operations.take import take
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.node_requests import GroupRequest
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, JobRecords
from cw_snapshot.snapshot.images.metadata.describe import SCHEMA
from cw_snapshot.storage.backends.directory import DirectoryBackend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.chunk_ids import ID_BYTES
from cw_snapshot.storage.format.commit import SnapshotRef
from cw_snapshot.storage.pages import PAGE_SIZE
from cw_snapshot.storage.write.claimed_chunks import ClaimedChunks
from cw_snapshot.storage.write.writer import TreeWriter

JOB = "bench"
CHUNKS = 5000
"""Of the smaller tree; a real one of 0.6 GB has as many."""
_CLAIM = 64
"""The chunks in one claim."""
_GROUP = GroupRequest(tuple(range(GROUP_SIZE)), "127.0.0.1", bytes(32))
_METADATA = {
    "schema": SCHEMA,
    "platform": {"node": "n1", "kernel": "6.1", "machine": "x86_64", "instructions": [], "criu": "4.1"},
    "root": 1,
    "shell_job": False,
    "stopped_before": [],
    "processes": [{"pid": 1}],
    "files": [],
    "directories": [],
    "sockets": [{"kind": "tcp", "state": "listening", "local": "0.0.0.0:29400", "remote": ""}],
    "stdio": {},
}


@dataclass(frozen=True)
class _SinglePages:
    """Pages that differ and have gaps between them, so that each becomes a chunk."""

    count: int

    def runs(self) -> Sequence[tuple[int, int]]:
        return [(2 * PAGE_SIZE * page, PAGE_SIZE) for page in range(self.count)]

    def read_into(self, start: int, buffer: memoryview) -> None:
        np.frombuffer(buffer, np.uint64)[:] = start + 1

    def finish(self) -> None:
        pass


def store_tree(folder: Path, chunks: int) -> SimulatedAgents:
    """Make a repository in `folder` with one tree, and return agents that report it as theirs."""
    repository = Repository.init(DirectoryBackend(folder, create=True))
    with TreeWriter(repository, ClaimedChunks(), threads=1, memory=128 << 20) as writer:
        writer.add_stream("pages/1", _SinglePages(chunks), "1")
        ref = asdict(writer.finish(_METADATA))
    del ref["folders"]  # only a large repository has them
    pages = {"manifest": ref.pop("digest"), **ref, "stats": asdict(writer.stats), "packs_exist": True}
    results: dict[str, dict[str, Any]] = {
        Phase.OPEN: {"record": {"id": JOB, "command": ["train"]}},
        Phase.GO: {"times": {"went": 0.1}},
        Phase.PAGES: {**pages, "sample": os.urandom(64).hex()},
    }
    return SimulatedAgents(results, chunks)


def operations(nodes: int, stored: Path, behaviour: SimulatedAgents) -> dict[str, Cost]:
    """Take, list and restore a job of so many nodes, in a copy of the repository that `store_tree` has made.
    Return the costs by command.
    """
    raise_descriptor_limit()
    with tempfile.TemporaryDirectory(prefix="cw-bench-") as made:
        folder = Path(made)
        repository = Repository.open(DirectoryBackend(shutil.copytree(stored, folder / "repository")))
        settings, store = Settings(folder / "state", str(folder / "repository")), JobRecords(folder / "state")
        with agents(nodes, behaviour) as (cluster, traffic):
            names, costs = list(cluster.nodes), {}
            store.cluster.save(job := ClusterJob(JOB, 0, names, ["train"], "2026-01-01T00:00:00+00:00"))

            def run(command: str, work: Callable[[ClusterExecutor], Any]) -> Any:
                with measured(f"coordinator: {command}", "node", nodes) as costs[command]:
                    result = work(ClusterExecutor(store, settings, names, cluster))
                costs[command].requests, costs[command].transferred = traffic()
                return result

            taken = run("take", lambda executor: take(TakeRequest(JOB), executor, repository, NoProgress()))
            run("ps", lambda _: current_tree_states(store.cluster, job, cluster))
            request = RestoreRequest(SnapshotRef(JOB, taken.snapshot))
            run("restore", lambda executor: restore(request, executor, repository, NoProgress()))
    return costs


def _claim(port: int, chunks: int) -> None:
    """Claim new chunks as each of a group's other trees."""
    for tree in _GROUP.trees[1:]:
        with closing(GroupMember(_GROUP, tree)) as member:
            member.connect(port)
            member.wait_until_connected()
            for _ in range(chunks // (GROUP_SIZE - 1) // _CLAIM):
                ids = os.urandom(_CLAIM * ID_BYTES)
                member.claim([ids[at : at + ID_BYTES] for at in range(0, len(ids), ID_BYTES)])
            assert not member.trouble, member.trouble


def _first_tree(chunks: int, others: ProcessPoolExecutor) -> Cost:
    with closing(GroupMember(_GROUP, 0)) as first, measured("a group's first tree", "claim", chunks) as cost:
        others.submit(_claim, first.port, chunks).result()
    return cost


def _cheapest(rounds: Sequence[dict[str, Cost]]) -> dict[str, Cost]:
    """Return each command's least time, which other work only adds to, and its median memory."""
    found = {}
    for command in rounds[0]:
        costs = [one[command] for one in rounds]
        fastest = min(costs, key=lambda cost: cost.cpu)
        found[command] = replace(fastest, memory=median_low(cost.memory for cost in costs))
    return found


async def _keep_grpc_running() -> None:
    """Otherwise it shuts down when `measured` collects the last channel, which races with its event loop."""
    grpc.aio.init_grpc_aio()  # type: ignore[attr-defined, unused-ignore]


def measure(quick: bool) -> list[Cost | Row]:
    wait_for(_keep_grpc_running())
    nodes, claims, rounds, reports = (4, 10_000, 1, 200) if quick else (32, 100_000, 3, 100)
    with (
        tempfile.TemporaryDirectory(prefix="cw-bench-") as made,
        ProcessPoolExecutor(1, get_context("spawn")) as other,  # so that ours does not reuse its memory
    ):
        folders = Path(made, "small"), Path(made, "large")
        trees = list(zip(folders, other.map(store_tree, folders, (CHUNKS, 10 * CHUNKS)), strict=True))
        # First, since little of its time goes into imports.
        slow = operations(nodes, folders[0], replace(trees[0][1], reports=reports))
        pairs = [[operations(nodes, *tree) for tree in trees] for _ in range(rounds)]
        wide = operations(10 * nodes, *trees[0])
        firsts = [_first_tree(count, other) for count in (claims, 10 * claims)]
    base, large = map(_cheapest, zip(*pairs, strict=True))
    found: list[Cost | Row] = [*base.values(), *wide.values(), *firsts]
    for name, costs, most in (("bytes", large, 1.1), ("nodes", wide, 1.3)):
        for command in ("take", "restore"):
            small, big = base[command], costs[command]
            row = f"coordinator_{command}_{{}}_10x_{name}"
            cpu = (1e3 * cost.cpu / cost.count for cost in (small, big))
            memory = (cost.memory / cost.count / 1024 for cost in (small, big))
            found.append(growth(row.format("cpu"), *cpu, unit="ms/node", most=most))
            found.append(growth(row.format("memory"), *memory, unit="KiB/node", most=most))
    each_report = (slow["take"].cpu - base["take"].cpu) / (nodes * reports)
    return [*found, Row("coordinator_progress", 1e6 * each_report, "µs/node/s")]
