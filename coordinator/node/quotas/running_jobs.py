"""The limit on the jobs that an ordinary user has running on a node."""

from __future__ import annotations

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.jobs.user_view import running_jobs_of
from cw_snapshot.coordinator.records.owners import ROOT
from cw_snapshot.errors import LimitError
from cw_snapshot.errors.handling import Retry


def check_job_limit(settings: Settings, owner: str, job: str = "") -> None:
    """Check, before a start or restore, that the owner may run one more job on this node.

    Jobs that start at the same moment don't see each other, and may together exceed the limit. Root has no
    limit, and pods are left to Kubernetes' own limits.

    :param job: the new job's id, so that trees of it that already run here are not counted.
    :raises LimitError: the owner already runs as many jobs as the setting `user_jobs` allows.
    """
    if owner == ROOT or not owner.startswith("uid:"):
        return
    count = len(running_jobs_of(settings.state_dir, owner) - {job})
    if count >= settings.user_jobs:
        fix = "stop a job (`cw-snapshot ps` lists yours), or ask an administrator to raise the setting."
        raise LimitError(
            "user_jobs", str(settings.user_jobs), f"{count + 1} running jobs", fix, retry=Retry.LATER
        )
