"""Describes one Slurm task for the policy runner and the restorer."""

from __future__ import annotations

import os
from collections.abc import Mapping

from cw_snapshot.coordinator.node.jobs.set_aside import working_folder
from cw_snapshot.coordinator.protocol.lifecycle import opt_out
from cw_snapshot.coordinator.protocol.messages.slurm import WrappedTask
from cw_snapshot.coordinator.records.commands import digest_of_variables
from cw_snapshot.coordinator.records.slurm import step_variables
from cw_snapshot.coordinator.records.slurm.local_tasks import WrapperFacts
from cw_snapshot.coordinator.slurm.rules.dated_names import digest_of_dates
from cw_snapshot.snapshot.files.temporary.locations import environment_of


def has_no_second_start(variables: Mapping[str, str]) -> bool:
    """Return whether the plugin has marked a job as one that resumes or fails (native/slurm/no_requeue.h)."""
    return variables.get("SLURM_CW_SNAPSHOT_ONCE") == "yes"


def task_of(pid: int, starttime: int, facts: WrapperFacts) -> WrappedTask:
    """:param pid: a process with the task's first variables and folder, which is usually its cw-reaper."""
    variables = {} if facts.rank else environment_of(pid)
    task: WrappedTask = {
        "pid": pid,
        "starttime": starttime,
        "rank": facts.rank,
        "size": facts.size,
        "state": facts.state,
        "is_saved": facts.is_saved,
        "tether": facts.tether,
        "gpu": facts.gpu,
        "began": facts.began,
        "has_no_second_start": has_no_second_start(variables),
        "choice": facts.choice,
        "declined": sorted(opt_out.features_in(variables.get(opt_out.VARIABLE, ""))),
        "command": [] if facts.rank else facts.command,
        "folder": os.fsencode(working_folder(pid)).decode(errors="replace"),
        "variables": "" if facts.rank else digest_of_variables(variables),
        "each_variable": step_variables.digests_by_name(variables),
        "dates": digest_of_dates(variables),
        "withholds_exit": facts.withholds_exit,
    }
    if facts.has_hook:
        task["hook"] = "mirror" if facts.has_mirror else "same-step"
    return task
