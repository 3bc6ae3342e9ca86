"""Why a Slurm job is not protected, and what helps. Pure."""

from __future__ import annotations

from cw_snapshot.coordinator.records.slurm.fleet_rules import FleetDocument, rule_for
from cw_snapshot.coordinator.records.slurm.job_record import UnprotectedReason
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob

MOST_TASKS = 4096
MOST_STEPS = 1000
MOST_STEPS_AT_ONCE = 64
_GUIDE = "docs/guides/slurm-cluster.md"
_OWN_WAY = "docs/reference/slurm-scripts.md"
TEXTS = {
    "not-selected": ("no policy selects it", f"add a policy with `unchanged_jobs: protect`; see {_GUIDE}"),
    "observed": ("it would be protected, but its policy only observes", "write `unchanged_jobs: protect`"),
    "too-young": ("it has no snapshot yet", "wait for its first take"),
    "no-runner": (
        "no policy runner leads, or its store is away",
        "start cw-snapshot-policy; run `cw-snapshot doctor`",
    ),
    "no-agent": (
        "a node has no working agent",
        "start cw-snapshot-agent there, under Slurm's name of the node",
    ),
    "no-plugin": (
        "it has started before its node had the plugin and the policy",
        "check plugstack.conf there; the job's next start is protected",
    ),
    "not-wrapped": (
        "the plugin could not start cw-task for it",
        "let all users execute cw-task; give srun a program that it finds, without --multi-prog",
    ),
    "slurm-conf": (
        "Slurm signals every process of a task",
        "set ProctrackType=proctrack/cgroup, without SignalChildrenProcesses",
    ),
    "takes-fail": ("its takes fail", "`cw-snapshot take --plan` with its id gives the fix"),
    "opted-out": ("its owner has given --snapshot=off", "submit it without that option"),
    "own-signal": ("it has its own --signal", "add --snapshot=on, if it should not save itself"),
    "own-wrapper": (
        "it runs cw-snapshot or cw-standby itself, and this runner does not take it",
        "leave that to the plugin, give it --nodes, or start a policy runner on its node",
    ),
    "no-requeue": ("Slurm may not requeue it", "submit it with --requeue"),
    "interactive": ("nothing would start it again", "submit it with sbatch"),
    "heterogeneous": ("it is heterogeneous", "submit it as one component, without `:` or hetjob"),
    "terminal": ("it has a terminal", "leave out --pty"),
    "mpi": ("its tasks are connected to Slurm's MPI server", "give srun --mpi=none, unless it uses MPI"),
    "container": ("it runs in a container", f"start it through cw-standby; see {_OWN_WAY}"),
    "input": ("srun passes it input, which would begin again", "let the program open the file itself"),
    "output": ("its script would empty the file with its results", "write `>>`, or name the file *.log"),
    "piped-output": (
        "a program reads its output, and would get only the rest",
        "append the output to a file, and read that",
    ),
    "between-steps": ("its script is before or between its steps", "start long work with srun"),
    "tasks-ended": ("some tasks of its step have ended", "let all tasks run to the step's end"),
    "too-many": (
        f"it is past a limit: {MOST_TASKS} tasks a step, {MOST_STEPS} steps, or {MOST_STEPS_AT_ONCE} at once",
        "start one task for each node, or use an array",
    ),
}


def by_slurms_facts(job: SqueueJob, fleet: FleetDocument) -> UnprotectedReason | None:
    """Return why a job is not protected whatever its nodes say."""
    if rule_for(fleet.rules, job.partition, job.account, job.user) is None:
        return UnprotectedReason("not-selected")
    if not job.is_batch:
        return UnprotectedReason("interactive")
    if not job.may_requeue:
        return UnprotectedReason("no-requeue")
    if "+" in job.name:
        return UnprotectedReason("heterogeneous")
    return UnprotectedReason("slurm-conf", fleet.obstacle) if fleet.obstacle else None
