"""Asks Slurm about all its running jobs at once."""

from __future__ import annotations

import logging
import math
import os
import re
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.slurm_allocation import JOB_LABEL
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.record_parts import RequeueCause
from cw_snapshot.coordinator.schedulers import slurm_client, slurm_nodes, slurm_output

_log = logging.getLogger(__name__)
_CONFIGURATIONS = ("/etc/slurm/slurm.conf", "/etc/slurm-llnl/slurm.conf", "/run/slurm/conf/slurm.conf")
_FIELDS = (
    "JobID",
    "JobArrayID",
    "UserID",
    "UserName",
    "State",
    "Partition",
    "Account",
    "NodeList",
    "BatchHost",
    "BatchFlag",
    "Requeue",
    "RestartCnt",
    "StartTime",
    "EndTime",
    "PreemptTime",
    "SubmitTime",
    "AllocNodes",
    "AllocSID",
    "ReqNodes",
    "Command",
    "tres-alloc",
    "tres-per-node",
    "NumNodes",
    "Reason",
)
_RUNNING = ("RUNNING", "SIGNALING", "RESIZING")
_PAUSED = ("SUSPENDED", "STOPPED", "CONFIGURING")
WAITING = ("PENDING", "REQUEUED", "REQUEUE_HOLD", "SPECIAL_EXIT", "RESV_DEL_HOLD")
OWNERS_HOLD = "JobHeldUser"
_ENDED = (
    "BOOT_FAIL",
    "CANCELLED",
    "COMPLETED",
    "DEADLINE",
    "FAILED",
    "NODE_FAIL",
    "OUT_OF_MEMORY",
    "PREEMPTED",
    "TIMEOUT",
)


@dataclass(frozen=True, slots=True)
class SqueueJob:
    """What Slurm's controller says about a job. Times are seconds since 1970, or 0."""

    number: int
    name: str
    """For Slurm's commands: `12`, or `10_2` in an array, or `11+1` in a heterogeneous job."""
    uid: int
    user: str
    state: str
    partition: str
    account: str
    hostlist: str
    batch_host: str
    is_batch: bool
    may_requeue: bool
    attempt: int
    started: int
    ends: int
    preempted: int
    gpus: int
    queued: int = 0
    """When it was submitted, or when its nodes had ended it after its last requeue (batch_requeue_fini of
    slurmctld/job_mgr.c).
    """
    origin: str = ""
    """The host and the session from which it was submitted. Unlike any of its times, that outlasts a requeue,
    and so tells it from most other jobs that have had its number.
    """
    required: str = ""
    """The hostlist of `--nodelist`."""
    script: str = ""
    """The path of its batch script, if a shell takes that as one word. Before 23.02, arguments follow it."""
    batch_flag: int = 0
    """It grows with each requeue at its script's exit, except on a cloud's nodes."""
    is_held: bool = False
    """Whether a person has held it. For a running job, that takes effect at its next requeue."""

    @property
    def runs(self) -> bool:
        return self.state in _RUNNING

    @property
    def holds_nodes(self) -> bool:
        return self.runs or self.state in _PAUSED

    @property
    def waits(self) -> bool:
        return self.state in WAITING

    @property
    def nodes(self) -> list[str]:
        return node_lists.parse(self.hostlist)

    @property
    def labels(self) -> dict[str, str]:
        facts = {"slurm.partition": self.partition, "slurm.account": self.account, "slurm.user": self.user}
        return {JOB_LABEL: self.name} | {label: value for label, value in facts.items() if value}


@dataclass(frozen=True, slots=True)
class JobPlace:
    """Where a job has started to work."""

    number: int
    folder: str
    ran_until: float
    """In seconds since 1970: infinity if it runs, and 0 if it never has."""


def is_configured() -> bool:
    """Return whether this machine belongs to a Slurm cluster, and does not merely have its commands."""
    is_named = "SLURM_CONF" in os.environ or "SLURM_CONF_SERVER" in os.environ
    return bool(shutil.which("squeue")) and (is_named or any(Path(path).exists() for path in _CONFIGURATIONS))


def split_rows(text: str, separator: str, width: int) -> list[list[str]]:
    """Split squeue's output, in which `separator` ends each field, into rows of `width` fields.

    :raises ValueError: the text is cut short.
    """
    *values, rest = text.split(separator)
    if rest.strip() or len(values) % width:
        raise ValueError(f"expected rows of {width} fields, got {text[-200:]!r}")
    values = ["" if value == "(null)" else value.strip() for value in values]
    return [values[start : start + width] for start in range(0, len(values), width)]


def _number(text: str) -> int:
    return int(text) if re.fullmatch(r"[0-9]{1,18}", text) else 0


def parse_job(row: Sequence[str]) -> SqueueJob:
    field = dict(zip(_FIELDS, row, strict=True))
    # The allocated GPUs are listed only if Slurm's accounting tracks GPUs. Otherwise use the request for each
    # node, which has the form gpu[:TYPE][:COUNT].
    allocated = re.search(r"gres/gpu=(\d{1,9})", field["tres-alloc"])
    requested = re.search(r"gpu(?::(?!\d+(?:,|$))[^:,=]+)?(?:[:=](\d{1,9}))?", field["tres-per-node"])
    gpus_per_node = int(requested[1] or 1) if requested else 0
    return SqueueJob(
        number=_number(field["JobID"]),
        name=field["JobArrayID"],
        uid=int(field["UserID"]),
        user=field["UserName"],
        state=field["State"],
        partition=field["Partition"],
        account=field["Account"],
        hostlist=field["NodeList"],
        batch_host=field["BatchHost"],
        is_batch=field["BatchFlag"] != "0",
        may_requeue=field["Requeue"] != "0",
        attempt=_number(field["RestartCnt"]),
        started=_number(field["StartTime"]),
        ends=_number(field["EndTime"]),
        preempted=_number(field["PreemptTime"]),
        gpus=int(allocated[1]) if allocated else gpus_per_node * _number(field["NumNodes"]),
        queued=_number(field["SubmitTime"]),
        origin=f"{field['JobArrayID']} {field['AllocNodes']}:{field['AllocSID']}",
        required=field["ReqNodes"],
        script=field["Command"] if re.fullmatch(r"/[\w/.,:=+@%-]{1,300}", field["Command"]) else "",
        batch_flag=_number(field["BatchFlag"]),
        is_held=field["Reason"] in (OWNERS_HOLD, "JobHeldAdmin"),
    )


def rows(fields: Sequence[str], *options: str) -> list[list[str]]:
    """Return these fields of each job or step that squeue lists with these options."""
    # The separator is random: a user may put any text into an account's name, and must not forge another
    # job's row with it.
    separator = f"|{runtime.token_hex(6)}"
    columns = ",".join(f"{name}:{separator}" for name in fields)
    words = ("squeue", *options, f"--Format={columns}")
    return slurm_client.ask("list its jobs", lambda text: split_rows(text, separator, len(fields)), *words)


def active_jobs(*options: str) -> list[SqueueJob]:
    """Return the jobs that have nodes, or are giving them up.

    :raises SlurmRefusedError: as do all functions that ask Slurm.
    """
    states = ",".join([*_RUNNING, *_PAUSED, "COMPLETING"])
    return [parse_job(row) for row in rows(_FIELDS, f"--states={states}", *options)]


def _listed(job: str, *options: str) -> list[SqueueJob]:
    try:
        return list(map(parse_job, rows(_FIELDS, f"--jobs={job}", "--states=all", *options)))
    except slurm_client.SlurmRefusedError as error:
        # squeue exits with 1 at any failure, so only its words tell (ESLURM_INVALID_JOB_ID).
        if any("Invalid job id specified" in line for line in error.evidence):
            return []
        raise


def single_job(number: int) -> SqueueJob | None:
    """Return None for a job that Slurm has forgotten."""
    # The number of an array's last task also selects the others.
    return next((job for job in _listed(str(number)) if job.number == number), None)


def job_named(name: str) -> SqueueJob | None:
    """As :func:`single_job`, by a number or `ARRAY_TASK`."""
    number, _, task = name.partition("_")
    if not 0 < int(number) < 2**31:  # squeue would refuse it
        return None
    if not task:
        return single_job(int(number))
    return next((job for job in _listed(name, "--array") if job.name == name), None)


def holds_nodes(name: str) -> bool:
    """Return whether a job, by the name that `squeue` shows, may have processes on its nodes."""
    states = [state for job, state in rows(("JobArrayID", "State"), "--array") if job == name]
    return any(state not in (*_ENDED, *WAITING) for state in states)


def unended_jobs() -> list[SqueueJob]:
    """Return all jobs that run or wait."""
    # Without `--array`, squeue folds a requeued task into the row of its array's waiting tasks.
    jobs = map(parse_job, rows(_FIELDS, "--array", "--states=all"))
    return [job for job in jobs if job.state not in _ENDED]


def states_of_jobs() -> dict[int, str]:
    """Return the state of each job that Slurm remembers. One that has had the notice of a preemption counts
    as `PREEMPTED`, although it may have ended by itself since. `--only-job-state` would not tell that.
    """
    listed = rows(("JobID", "State", "PreemptTime"), "--array", "--states=all")
    return {_number(job): "PREEMPTED" if _number(noticed) else state for job, state, noticed in listed}


def places_of(uid: int) -> list[JobPlace]:
    """Return those of all jobs of a user that Slurm remembers."""
    fields = ("JobID", "WorkDir", "State", "NodeList", "RestartCnt", "SubmitTime", "EndTime")
    places = []
    for job, folder, state, nodes, restarts, queued, ended in rows(fields, f"--user={uid}", "--states=all"):
        ran_until = _number(queued) if _number(restarts) else 0.0
        if nodes:
            ran_until = _number(ended) if state in _ENDED else math.inf
        places.append(JobPlace(_number(job), folder, ran_until))
    return places


def has_ended(state: str | None) -> bool:
    """Return whether a job is over for good. None stands for a job that Slurm has forgotten."""
    return state is None or state in _ENDED


def cause_of_requeue(record: SlurmJobRecord, job: SqueueJob | None) -> RequeueCause:
    """Return why a job's recorded attempt has ended. Slurm forgets a preemption at once, so whoever sees one
    records it. Any other requeue is the owner's only if nothing speaks for a node's failure.

    A recorded `OTHER` is judged again, since Slurm may hear of a failure only after the requeue.

    :param job: as Slurm has it now, if that is known.
    """
    if record.cause.resumes or not record.unfinished:
        return record.cause or RequeueCause.OTHER
    if any(step.absence == "lost" for step in record.current):
        return RequeueCause.NODE_FAILURE
    try:
        output = slurm_client.run(
            "describe the job's nodes", "scontrol", "-o", "show", "node", record.nodes
        ).stdout
    except slurm_client.SlurmRefusedError:
        if set(node_lists.parse(record.nodes)) <= slurm_client.nodes().keys():
            raise
        return record.cause or RequeueCause.NODE_FAILURE  # a node has left the cluster
    now = runtime.time()
    requeued = job.queued if job and job.queued > record.started else now
    attempt = slurm_nodes.EndedAttempt(record.started, requeued, seemed_healthy=bool(record.cause))
    has_failed = any(slurm_nodes.may_have_failed(line, attempt, now) for line in output.splitlines())
    if has_failed:
        return RequeueCause.NODE_FAILURE
    if record.is_saved_at_limit:
        return RequeueCause.TIME_LIMIT
    states = ", ".join(sorted(set(re.findall(r" State=(\S+)", output))))
    _log.info("Slurm job %d: no failure of %s explains its end: %s", record.number, record.nodes, states)
    return RequeueCause.OTHER


def names_failed_node(job: SqueueJob) -> bool:
    """Return whether Slurm ends a job for a node's failure. It tells that since 23.02, and only until all
    nodes have ended the job (batch_requeue_fini of slurmctld/job_mgr.c).
    """
    output = slurm_client.run(f"describe job {job.name}", "scontrol", "-o", "show", "job", job.name).stdout
    return re.search(r" Reason=\S+ FailedNode=\S+ Dependency=", output) is not None


def allow_requeue(job: SqueueJob, *, is_allowed: bool) -> None:
    words = ("scontrol", "update", f"JobId={job.name}", f"Requeue={int(is_allowed)}")
    slurm_client.run(f"change whether job {job.name} may be requeued", *words)


def requeue(job: SqueueJob) -> None:
    # `incomplete`, or a job that was cancelled meanwhile would run again.
    slurm_client.run(f"requeue job {job.name}", "scontrol", "requeue", "incomplete", job.name)


def excluded_nodes(*numbers: int) -> dict[int, str]:
    """Return the `ExcNodeList` of these jobs; of all running ones by default.

    That takes a request of its own, since Slurm 22.05 has no name for the field in `--Format`.
    """

    def parse(text: str) -> dict[int, str]:
        return {_number(job): hostlist for job, hostlist in split_rows(text, "|", 2)}

    selection = (
        (f"--jobs={','.join(map(str, numbers))}", "--states=all") if numbers else ("--states=RUNNING",)
    )
    return slurm_client.ask("list excluded nodes", parse, "squeue", *selection, "--format=%A|%x|")


def exclude_nodes(job: SqueueJob, hostlist: str) -> None:
    """Replace the `ExcNodeList` of a job that waits. Slurm refuses that for one that runs."""
    words = ("scontrol", "update", f"JobId={job.name}", f"ExcNodeList={hostlist}")
    slurm_client.run(f"change the excluded nodes of job {job.name}", *words)


def configuration() -> dict[str, str]:
    """Return Slurm's settings by name."""
    output = slurm_client.run("show its configuration", "scontrol", "show", "config").stdout
    settings = slurm_output.parse_configuration(output)
    # scontrol does not show SignalChildrenProcesses, so read it from the cgroup.conf beside slurm.conf.
    for path in filter(None, (os.environ.get("SLURM_CONF"), settings.get("SLURM_CONF"), *_CONFIGURATIONS)):
        with dropping(OSError):
            text = Path(path).with_name("cgroup.conf").read_text(errors="replace")
            if re.search(r"(?im)^[^#\n]*SignalChildrenProcesses\s*=\s*(yes|true|1)", text):
                settings["SignalChildrenProcesses"] = "yes"
            break
    return settings
