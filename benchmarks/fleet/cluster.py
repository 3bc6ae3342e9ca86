"""Many Slurm jobs on the nodes of `benchmarks.hollow`.

The runner, the agents, etcd and `cluster status` are real. Slurm is a stand-in. A take on a node only waits,
and a save only notes that it was asked for: this machine could not run a thousand of them.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import ssl
import sys
import time
import urllib.request
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

from benchmarks.fleet import trace
from benchmarks.hollow import measured
from benchmarks.hollow.cluster import HollowCluster
from benchmarks.hollow.nodes import slurm, trees
from benchmarks.hollow.nodes.host import NodeHost
from benchmarks.hollow.nodes.node import act_as, this_node
from benchmarks.hollow.nodes.patching import nothing
from benchmarks.hollow.scenario import FOLDER, Scenario, node_name
from benchmarks.hollow.slurm_commands import PROGRAMS
from cw_snapshot.coordinator.config.settings import Settings, load_settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.policy.subprocesses import CommandResult
from cw_snapshot.coordinator.protocol.messages.slurm import NodeTakeQuestion, SlurmSaveQuestion
from cw_snapshot.coordinator.records.slurm.step_reports import write_report
from cw_snapshot.coordinator.records.store.etcd import etcd_subset_pb2 as api
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.schedulers.host_lists import compress
from cw_snapshot.coordinator.slurm.node import regular_takes, saver_start
from cw_snapshot.snapshot.runtimes.slurm_tasks import SlurmStepId
from cw_snapshot.storage.format.commit import new_snapshot_id

SAVES = FOLDER / "saves"
_QUEUE = FOLDER / "queue.json"
_FIRST_NUMBER = 1_000_000
_tasks: dict[tuple[int, int], slurm.HollowTask] = {}
"""In a host's process: by job and node."""


async def _take(_settings: Settings, _question: NodeTakeQuestion) -> CommandResult:
    await asyncio.sleep(trace.TAKE_SECONDS)
    report = {
        "snapshot": new_snapshot_id(runtime.now()),
        "pause_seconds": 1.0,
        "durable_seconds": trace.TAKE_SECONDS,
        "pages": {"stored_bytes": trace.BYTES_OF_GPU},
    }
    return CommandResult(0, {}, printed=json.dumps(report))


def _note_save(_node: str, _settings: Settings, question: SlurmSaveQuestion) -> dict[str, object]:
    (SAVES / str(question["number"])).touch()
    return {}


def _local_daemons() -> list[tuple[int, SlurmStepId]]:
    here = this_node().number
    return [
        (task.pid, SlurmStepId(job, "0"))
        for (job, node), task in list(_tasks.items())
        if node == here and task.pid in trees.processes
    ]


class _TaskOfJob(slurm.HollowTask):
    def __init__(self, rank: int, size: int) -> None:
        self._size = size
        super().__init__(rank)

    def facts(self) -> Any:
        return replace(super().facts(), size=self._size)


def _start_tasks(host: NodeHost, nodes_by_job: Mapping[int, Sequence[int]]) -> None:
    for job, nodes in nodes_by_job.items():
        for rank, number in enumerate(nodes):
            if number in host._nodes:
                act_as(host._nodes[number])
                _tasks[job, number] = _TaskOfJob(rank, len(nodes))


class FleetCluster:
    """It needs the namespaces of `benchmarks.hollow.run`."""

    def __init__(self, scenario: Scenario) -> None:
        # The hosts' processes inherit these.
        measured.measure_children = nothing  # the commands keep their own time limits
        os.nice = os.sched_setaffinity = sys.setswitchinterval = nothing
        slurm._local_daemons = _local_daemons
        regular_takes._take = _take
        saver_start.start_saver = _note_save
        self._hollow = HollowCluster(scenario)
        self._random = Random(scenario.seed)  # noqa: S311
        self._jobs: dict[int, dict[str, object]] = {}
        self._nodes_by_job: dict[int, list[int]] = {}
        self.settings = load_settings(os.environ, {})
        SAVES.mkdir()
        program = Path(__file__).with_name("slurm_commands.py")
        for name in ("squeue", "scontrol", "sinfo"):
            (PROGRAMS / name).write_text(
                f'#!/bin/sh\nexec {sys.executable} -IS {program} {_QUEUE} {name} "$@"\n'
            )
            (PROGRAMS / name).chmod(0o755)
        self.change((), {})

    def submit(self, count: int) -> list[int]:
        """Start so many jobs, and return their numbers."""
        first = _FIRST_NUMBER + len(self._jobs)
        size = self._hollow.scenario.nodes
        placed = {}
        for number in range(first, first + count):
            job = trace.draw(self._random)
            placed[number] = sorted({(number + rank) % size for rank in range(job.node_count)})
            self._jobs[number] = {
                **dict.fromkeys(("JobID", "JobArrayID"), number),
                "NodeList": compress([node_name(node) for node in placed[number]]),
                "BatchHost": node_name(placed[number][0]),
                "UserID": 0,  # as the hollow tasks have
                "UserName": f"user{job.uid}",
                "State": "RUNNING",
                "Partition": "gpu",
                "RestartCnt": 0,
                "StartTime": int(time.time()) - 10,
                "EndTime": int(time.time()) + 86400,
                "tres-alloc": f"gres/gpu={job.gpus}",
            }
        self._hollow.on_hosts(_start_tasks, placed)
        self._nodes_by_job |= placed
        self.change((), {})
        return list(placed)

    def change(self, numbers: Iterable[int], fields: Mapping[str, object]) -> None:
        """Change jobs in Slurm's queue."""
        for number in numbers:
            self._jobs[number] |= fields
        # The reports take many seconds, which a preemption's notice must not lose.
        if "PreemptTime" not in fields:
            self._report_steps()
        new = _QUEUE.with_suffix(".new")
        new.write_text(json.dumps(self._jobs))
        new.replace(_QUEUE)

    def _report_steps(self) -> None:
        """Report each node's steps, as its agent would."""
        steps: dict[int, list[tuple[int, str]]] = {node: [] for node in range(self._hollow.scenario.nodes)}
        for number, nodes in self._nodes_by_job.items():
            for node in nodes if self._jobs[number]["State"] == "RUNNING" else ():
                steps[node].append((number, "0"))
        for node, of_node in steps.items():
            write_report(open_store(self.settings), node_name(node), of_node, time.time())

    def add_history(self, example: int, count: int) -> None:
        """Store the records of so many ended jobs, as copies of those of an ended `example`."""
        store: Any = open_store(self.settings)
        job = f"slurm-site-{example}.0"
        keys = [f"cluster-jobs/{job}.json", f"policy/jobs/{job}.json"]
        keys.append(next(key for key in store.list("slurm/ended") if str(example) in key))
        entries = [store._client.run(store._keys.read(key)) for key in keys]
        for first in range(1, count + 1, 100):
            puts = [
                api.Put(key=entry.key.replace(old, new), value=entry.value.replace(old, new))
                for number in range(first, min(first + 100, count + 1))
                for old, new in [(str(example).encode(), str(number).encode())]
                for entry in entries
            ]
            store._client.run(store._keys._transact([], [api.Step(put=put) for put in puts], []))

    def power_off(self, node: int) -> None:
        self._hollow.power_off(node)

    def store_requests(self) -> int:
        """Return how many requests etcd has got, by its own count."""
        context = ssl.create_default_context(cafile=FOLDER / "tls/ca.pem")
        context.load_cert_chain(FOLDER / "tls/root.pem", FOLDER / "tls/root.key")
        text = urllib.request.urlopen("https://127.0.0.1:2379/metrics", context=context).read().decode()
        return round(sum(map(float, re.findall(r"(?m)^grpc_server_started_total\S* (\S+)", text))))
