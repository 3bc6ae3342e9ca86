"""A process that runs the agents of many nodes, and obeys the benchmark's main process."""

from __future__ import annotations

import gc
import logging
import os
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path
from unittest.mock import patch

import grpc

from benchmarks.hollow import limits, measured, meters
from benchmarks.hollow.nodes import containers, leases, replacements, slurm, trees
from benchmarks.hollow.nodes.node import HollowNode, Mark, act_as, let_threads_inherit_nodes, timeline
from benchmarks.hollow.nodes.servers import SharedServer
from benchmarks.hollow.scenario import FOLDER, PORT, Scenario, node_address, node_name
from cw_snapshot._system.build import this_build
from cw_snapshot.coordinator.config.settings import load_settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.node import server
from cw_snapshot.coordinator.node.agent import Agent
from cw_snapshot.coordinator.node.leftover_helpers import AGENT_VERSION
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.coordinator.records.directory import make_private_dir

NODES_A_HOST = 64
_CACHE_BYTES = 1 << 30


@dataclass(frozen=True)
class HostReport:
    """What has happened on the nodes of one process in one step."""

    traffic: dict[int, Counter[str]]
    """By the node's number."""
    faults: Counter[str]
    marks: dict[str, Mark]
    cpu_seconds: float


class NodeHost:
    def __init__(self, scenario: Scenario, numbers: range, role: str) -> None:
        self._nodes: dict[int, HollowNode] = {}
        self._servers: defaultdict[int, SharedServer] = defaultdict(SharedServer)
        self._reported_cpu = 0.0
        settings = replace(load_settings(os.environ, {}), cache_size=_CACHE_BYTES, threads=1)
        self._write_profile = None
        if role:
            meters.register(role)
            self._write_profile = measured.start_profile() if scenario.profiles else None
        self._scenario = scenario
        self._role = role
        let_threads_inherit_nodes()
        limits.stretch(scenario)
        replacements.make_hollow(scenario.patience)
        if scenario.kind != "plain":
            containers.replace_containers(scenario.nodes)
        if scenario.kind == "slurm":
            slurm.replace_tasks(scenario.patience)
        runtime.start_thread(leases.keep_renewing, scenario.patience, name="leases")
        for number in numbers:
            folder = make_private_dir(FOLDER / "nodes" / node_name(number))
            own = replace(settings, state_dir=folder, cache_dir=folder / "cache")
            self._start_agent(HollowNode(number, scenario, own))
        for shared in self._servers.values():
            shared.server.start()

    def _start_agent(self, node: HollowNode) -> None:
        files = (FOLDER / "tls" / name for name in ("ca.pem", f"{node.name}.pem", f"{node.name}.key"))
        identity = TlsIdentity(*files, node.name)
        address = f"{node_address(node.number)}:{PORT}"
        may_die = node.number >= self._scenario.nodes - 1  # steps kill the node of the last tree
        act_as(node)
        with patch.object(grpc, "server", self._servers[node.number if may_die else 0].add_agent):
            server.serve(Agent(node.name, node.settings), address, identity, lambda: None)
        self._nodes[node.number] = node

    def report(self) -> HostReport:
        """End a step."""
        report = HostReport(
            {number: node.traffic.pop_counts() for number, node in self._nodes.items()},
            sum((node.faults for node in self._nodes.values()), Counter()),
            timeline.marks,
            time.process_time() - self._reported_cpu,
        )
        timeline.marks = {}
        for node in self._nodes.values():
            node.step += 1
            node.faults.clear()
        if self._write_profile:
            self._write_profile(Path(self._scenario.profiles, f"{self._role}.prof"))
        gc.collect()
        self._reported_cpu = time.process_time()
        return report

    def running_trees(self) -> list[tuple[int, int]]:
        """Return the number of each tree whose ranks all run, and that of its node."""
        return [
            (tree.state.number, tree.node.number)
            for tree in list(trees.processes.values())
            if isinstance(tree, trees.HollowTree) and tree.runs
            if all(rank.state == "running" for rank in tree.ranks.values())
        ]

    def start_processes(self, start: Callable[[int], object], ranks: Mapping[int, int]) -> None:
        """Start a container or a task of Slurm on each of these nodes, with the given rank."""
        for number in ranks.keys() & self._nodes.keys():
            act_as(self._nodes[number])
            start(ranks[number])

    def end_processes(self, number: int | None = None) -> None:
        """Kill the hollow processes of one node, or of all."""
        for process in list(trees.processes.values()):
            if number in (None, process.node.number):
                process.end()

    def waiting_processes(self) -> int:
        """Return how many containers or tasks have not been told yet that their tree runs."""
        return sum(process.waits for process in list(trees.processes.values()))

    def power_off(self, number: int) -> None:
        if number in self._nodes:
            self._servers[number].server.stop(None)
            self.end_processes(number)


def serve(scenario: Scenario, numbers: range, role: str, orders: Connection) -> None:
    """Start these nodes, and then answer each order, which is a method of `NodeHost` and its arguments.

    :param role: the name of this process's meter; empty if it is not measured.
    """
    gc.freeze()
    if not role and numbers.start < scenario.nodes:
        # The measured processes would have machines of their own, so they must not wait for a processor.
        os.nice(10)
        # Each of the hundreds of threads that wait for the GIL would otherwise wake up every 5 ms.
        sys.setswitchinterval(1)
        # On one core and without preemption, a thread that gives up the GIL briefly mostly keeps running.
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, [cores[numbers.start // NODES_A_HOST % len(cores)]])
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        gc.set_threshold(100_000)
    logging.basicConfig(level=logging.WARNING)
    os.environ[AGENT_VERSION] = this_build().version  # the workers are threads of this process
    host = NodeHost(scenario, numbers, role)
    while True:
        method, *arguments = orders.recv()
        orders.send(method(host, *arguments))
