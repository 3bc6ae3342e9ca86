"""Finds the running jobs of releases that keep no index of them, around an upgrade or after a rollback."""

from __future__ import annotations

import os
from functools import lru_cache
from pathlib import Path

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.snapshot.kernel import procfs

_PROCESSES_SECONDS = 30
"""For how many seconds a long-lived process, such as an agent, reuses one scan of /proc for cw-init
processes. The scan finds running jobs that the index of running jobs lacks.
"""


def jobs_with_processes(jobs: Path, standbys: Path) -> set[str]:
    """Return the ids of the jobs in a folder of job records for which a cw-init process or a container exists
    on this machine.

    Any user can start a process that looks like a cw-init, so this proves nothing: it only says which records
    are worth reading.

    :param standbys: the folder of this node's `StandbyRegistry`.
    """
    period = int(runtime.monotonic() / _PROCESSES_SECONDS)
    job_ids = set(_scan_init_processes(period).get(os.path.realpath(jobs), ()))

    for link in (standbys / procfs.boot_id()).glob("*.job"):  # see `StandbyRegistry.bind`
        with dropping(OSError):
            job_ids.add(os.readlink(link))
    return job_ids


@lru_cache(maxsize=1)
def _scan_init_processes(_period: int) -> dict[str, set[str]]:
    """Scan /proc for cw-init processes, and return their job ids, grouped by the folder that holds the job's
    record.

    :param _period: only the cache's key. A new value causes a new scan.
    """
    jobs_by_folder: dict[str, set[str]] = {}
    for pid in filter(str.isdigit, os.listdir(procfs.PROC)):
        # Check the process's name first: reading its command line can block on access to its memory.
        with dropping(OSError), open(f"{procfs.PROC}/{pid}/comm", "rb", buffering=0) as comm_file:  # noqa: PTH123
            if comm_file.read(16) == b"cw-init\n":
                words = os.fsdecode((procfs.PROC / pid / "cmdline").read_bytes()).split("\0")
                status_option = next((word for word in words if word.startswith("--status=")), None)
                if status_option:
                    # The path is JOBS/JOB/INCARNATION/status.json. cw-init overwrites the last slash in its
                    # own argv with a NUL, so /proc may show only JOBS/JOB/INCARNATION.
                    job_folder = Path(
                        status_option.removeprefix("--status=").removesuffix("status.json")
                    ).parent
                    jobs_by_folder.setdefault(str(job_folder.parent), set()).add(job_folder.name)
    return jobs_by_folder
