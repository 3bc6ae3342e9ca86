"""Ends the trees of an attempt that Slurm has ended, before their job runs again (P10).

If only a node's slurmd dies, Slurm requeues the job while its tasks there run on. Our agent may still answer.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_all, ask_each
from cw_snapshot.coordinator.cluster.slurm_steps import ANSWER_TIME
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.messages.slurm import SLURM_DETAIN, DetainTasksQuestion
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.slurm.record_parts import ProtectedStep
from cw_snapshot.errors import CwError

_log = logging.getLogger(__name__)


def end_old_trees(settings: Settings, steps: Iterable[ProtectedStep]) -> None:
    """Kill what runs of these steps of earlier attempts, wherever an agent answers. Never raises.

    A tree that somebody has restored by hand is no task of Slurm's, and is left alone.
    """
    for step in steps:
        with dropping(CwError):
            job = ClusterJobStore.of(settings).find(step.id)
            if job and settings.cluster:
                _end_trees(Cluster.load(settings.cluster), job)


def _end_trees(cluster: Cluster, job: ClusterJob) -> None:
    questions: dict[str, DetainTasksQuestion] = {}
    for tree, node in enumerate(job.nodes):
        if node in cluster.nodes:
            questions.setdefault(node, {"job": job.id, "trees": []})["trees"].append(tree)
    with cluster.connect(list(questions)) as clients:
        requests = {node: (clients[node], questions[node]) for node in clients}
        calls = {}
        for node, answer in ask_each(SLURM_DETAIN, requests, ANSWER_TIME, only_reads=True).items():
            for tree in () if isinstance(answer, CwError) else answer["trees"]:
                _log.warning("%s: tree %d has outlived its attempt on %s, and is killed", job.id, tree, node)
                calls[tree] = clients[node].end_call(job.id, tree, timedelta())
        if calls:
            ask_all(calls)
