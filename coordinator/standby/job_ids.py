"""Decides which unused job ids a container may claim."""

from __future__ import annotations

import re

from cw_snapshot.coordinator.records.jobs.ids import is_named_for, owner_by_prefix
from cw_snapshot.snapshot.runtimes.container import SANDBOX, SLURM, Container
from cw_snapshot.snapshot.runtimes.slurm_tasks import step_of


def may_claim(container: Container, job: str) -> bool:
    """Return whether a container may use a job id that no job has had yet.

    An id that begins with a user's name or uid and a dot belongs to that user. A container that an ordinary
    user started without root must use such an id, or one that ends in the number of the Slurm job that it
    runs in. All other containers were started by root, and need only avoid ids that belong to other users.
    """
    if container.namespace or container.uid == 0:  # a pod's id is composed by us
        return True
    if container.runtime not in (SANDBOX, SLURM):  # root has started it
        return owner_by_prefix(job) in (None, container.owner)
    if is_named_for(job, container.owner):
        return True
    numbered = re.fullmatch(r"[^.]+-([0-9]+)", job)
    step = step_of(container.init)
    if numbered is None or step is None:
        return False
    return numbered[1] == str(step.job)
