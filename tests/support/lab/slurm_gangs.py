"""Slurm jobs whose steps run at one time."""

from __future__ import annotations

import re
import shutil

from tests.support.build import JOBS
from tests.support.lab.slurm_site import SlurmSite

SERVED = """
nodes=($(scontrol show hostnames))
srun --overlap -N1 -n1 -w ${nodes[-1]} python3 served.py serve all &
until (: </dev/tcp/${nodes[-1]}/$((16000 + SLURM_JOB_ID % 1000))) 2>&-; do sleep 0.3; done
srun --overlap -N1 -n1 -w ${nodes[0]} python3 served.py train ${nodes[-1]}
"""
"""A script that waits for its server before it starts the trainer."""


def submit_served(site: SlurmSite, script: str = SERVED, *options: str) -> str:
    shutil.copy(JOBS / "served.py", site.home)
    job = site.submit(script, *options)
    site.wait_counting(job, "train0")
    return job


def wait_for_members(site: SlurmSite, job: str, numbers: str) -> None:
    """Wait until the last change of a job's gang has given it these steps, such as `0, 1`."""

    def members() -> list[str]:
        return re.findall(rf"slurm-test-{job}\.\S+: has the steps (.*) now", site.runner_log)[-1:]

    site.wait(f"its steps are {numbers}", lambda: members() == [numbers])


def requeue_by_preemption(site: SlurmSite, job: str) -> None:
    """Preempt a job, and start it again. Its first node stays taken."""
    site.preempt(site.slurm.facts(job)["BatchHost"])
    site.restart(job)
