"""Decides which unused job ids a container may claim."""

from __future__ import annotations

import re

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.jobs.ids import is_named_for, owner_by_prefix
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.runtimes.bundles import program_of
from cw_snapshot.snapshot.runtimes.container import SANDBOX, Container


def may_claim(container: Container, job: str) -> bool:
    """Return whether a container may use a job id that no job has had yet.

    An id that begins with a user's name or uid and a dot belongs to that user. A container that an ordinary
    user started without root must use such an id, or one that ends in the number of the Slurm job that it
    runs in. All other containers were started by root, and need only avoid ids that belong to other users.
    """
    if container.namespace or container.uid == 0:  # a pod's id is composed by us
        return True
    if container.runtime != SANDBOX:
        return owner_by_prefix(job) in (None, container.owner)
    if is_named_for(job, container.owner):
        return True
    numbered = re.fullmatch(r"[^.]+-([0-9]+)", job)
    return numbered is not None and numbered[1] == slurm_job_of(container.init)


def slurm_job_of(pid: int) -> str | None:
    """Return the id of the Slurm job that a process runs in, or None.

    A user can forge the environment, so this reads the title of root's slurmstepd above the process:
    `slurmstepd: [JOB.STEP]`.
    """
    for above in procfs.ancestors(pid):
        with dropping(OSError, procfs.ProcessGoneError):
            # Debian's is slurmstepd-wlm.
            if program_of(above).startswith("slurmstepd") and procfs.status(above)["Uid"].split()[0] == "0":
                title = re.match(
                    rb"slurmstepd: \[([0-9]+)\.", (procfs.PROC / str(above) / "cmdline").read_bytes()
                )
                return title[1].decode() if title else None
    return None
