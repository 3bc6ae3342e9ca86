"""Answers to the question `containers`, for a job `a` of three trees."""

from __future__ import annotations

from dataclasses import asdict

from cw_snapshot.coordinator.host.slurm_allocation import JOB_LABEL
from cw_snapshot.coordinator.records.jobs.standbys import Standby, TargetContainer
from cw_snapshot.snapshot.containers.placeholder import Placeholder

OWNER = "uid:7"


def tree(number, **fields):
    usual = {"incarnation": 3, "own_incarnation": 4, "state": "running", "owner": OWNER}
    return {"tree": number, "standby": "7-1", "trees": 3, **usual, **fields}


def waiting(node, rank, *, trees=3, owner=OWNER, slurm_job=""):
    target = TargetContainer(Placeholder(8, 1), owner, None, {JOB_LABEL: slurm_job} if slurm_job else {})
    return asdict(Standby("a", rank, trees, node, target))


def answer(*trees, **fields):
    return {
        "trees": trees,
        "waiting": [],
        "migrating": False,
        "unused": 0,
        "rescuing": False,
        "stopped": [],
        "gpu_abilities": {},
        **fields,
    }
