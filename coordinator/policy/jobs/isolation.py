"""Keeps a damaged record of one job from making the policy runner fail for other jobs. Job records can't be
trusted: they hold users' input, and earlier releases may have written them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from cw_snapshot.coordinator.host import slurm_allocation
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.policy.config.rules import RunningJob
from cw_snapshot.coordinator.records.jobs.local import check_name
from cw_snapshot.errors import CwError

_LONGEST = 300
"""The most characters that are logged of an error about one job. The error may quote a value of any length
from the job's damaged record.
"""


@contextmanager
def isolate_job_errors(job: str, log: Callable[[str], None]) -> Iterator[None]:
    """Log any exception of the block as an error of this job, and continue."""
    try:
        yield
    except Exception as error:
        log_unexpected(error, file_only=True)
        why = error.message if isinstance(error, CwError) else f"{type(error).__name__}: {error}"
        log(f"job {job}: {why[:_LONGEST]}")


def sanitize_job(job: RunningJob) -> RunningJob:
    """Check a job that was read from its record, and return it without any invalid labels or time limit, so
    that these don't keep its policy from applying.

    :raises InvalidNameError, TypeError: its record is damaged.
    """
    check_name("job id", job.id)
    if not (isinstance(job.incarnation, int) and all(isinstance(host, str) for host in job.hosts)):
        raise TypeError("its record has a wrong incarnation or node")
    labels = {key: value for key, value in job.labels.items() if isinstance(value, str)}
    return replace(job, labels=labels, limit=slurm_allocation.plausible_end(job.limit))
