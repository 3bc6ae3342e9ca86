"""Runs Slurm's commands, each with a timeout.

Slurm without accounting may refuse to shrink a job that it has resized before ("the DB index is being set").
The node then stays allocated, and the report has a note.
"""

from __future__ import annotations

import math
import os
import subprocess
import tempfile
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, TypeVar

from cw_snapshot._system.launcher import NULL, PIPE, HelperMode, HelperProcess
from cw_snapshot.coordinator.schedulers import slurm_load, slurm_output
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.coordinator.schedulers.slurm_output import SlurmJob, SlurmNode
from cw_snapshot.errors import CwError, ExitCode

COMMAND_TIMEOUT = timedelta(seconds=15)
"""The timeout of a Slurm command. It is a little above Slurm's default MessageTimeout, so that the command
times out first and reports its own error.
"""
_INHERITED = ("PATH", "LD_LIBRARY_PATH", "SLURM_CONF", "SLURM_CONF_SERVER")
"""The only environment variables that are passed on to Slurm's commands. Others could filter squeue's output,
change what salloc asks for, or hold root's secrets.
"""
_WATCHDOG = """
trap '' HUP TERM
read -r finished || { kill -TERM 0; sleep 1; }
for try in 1 2 3 4 5 6; do scancel --name="$1" && break; sleep 10; done
"""
"""A shell script that waits until this process has finished asking Slurm for spare nodes, or has died, and
then cancels that request. If this process died, it first kills salloc, which is the only other member of the
script's process group.
"""
WITHOUT_SLURM = (
    "To bypass Slurm, set CW_SNAPSHOT_ASK_SLURM=no and name nodes with `recover --spares` or `migrate --to`."
)
_FIXES = {
    "allocate failed: Requested operation not supported": (
        "add permit_job_expansion to SchedulerParameters in slurm.conf, or give jobs an idle node of their "
        "own; see docs/guides/healing.md."
    ),
    "Unable to allocate": (
        "free a node of the job's partition, or raise the setting `spare_timeout`; "
        "see docs/guides/healing.md."
    ),
}
_T = TypeVar("_T")


class SlurmRefusedError(CwError):
    """Slurm did not {what}.

    Fix: {fix}
    """

    code = "slurm-refused"
    exit_code = ExitCode.REFUSED


def refusal(what: str, *output: str) -> SlurmRefusedError:
    """Return the error for a request that has failed, or whose `output` is no answer."""
    fixes = (fix for sign, fix in _FIXES.items() if any(sign in line for line in output))
    fix = next(
        fixes,
        f"resolve the error that Slurm reports; Slurm's commands must work on this machine. {WITHOUT_SLURM}",
    )
    return SlurmRefusedError(what=what, fix=fix, evidence=list(dict.fromkeys(output))[-10:])


def _environment() -> dict[str, str]:
    return {name: os.environ[name] for name in _INHERITED if name in os.environ} | {"SLURM_TIME_FORMAT": "%s"}


def run(
    what: str, *words: str, limit: timedelta = COMMAND_TIMEOUT, cwd: str = "/", **process_options: Any
) -> subprocess.CompletedProcess[str]:
    """Run a Slurm command and return its result.

    :param what: completes "Slurm did not" in the error message.
    :raises SlurmRefusedError: the command failed; the evidence is its own output.
    """
    seconds = limit.total_seconds()
    try:
        completed = subprocess.run(
            words, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace",
            env=_environment(), cwd=cwd, timeout=seconds, check=False, **process_options,
        )  # fmt: skip
    except OSError as error:
        raise refusal(what, f"{words[0]}: {error.strerror}") from error
    except subprocess.TimeoutExpired as error:
        output = (error.stderr or b"").decode(errors="replace").splitlines()
        raise refusal(what, *output, f"{words[0]}: no answer within {seconds:g} s") from error
    if completed.returncode:
        raise refusal(what, *(completed.stderr or completed.stdout).splitlines())
    return completed


def ask(what: str, parse: Callable[[str], _T], *words: str) -> _T:
    """Run squeue or sinfo, and parse what it prints."""
    try:
        with slurm_load.counting(words):
            output = run(what, *words, "--noheader", "--all").stdout
        return parse(output)
    except ValueError as error:
        raise refusal(what, f"{words[0]}: {error}") from error


def job(*selection: str) -> SlurmJob:
    """Run squeue with the options in `selection`, such as `--jobs=N`, and return the one Slurm job that they
    select.
    """
    words = ("squeue", *selection, "--states=all", f"--Format={slurm_output.JOB_FORMAT}")
    return ask(f"describe the job ({selection[0]})", slurm_output.parse_job, *words)


def nodes() -> dict[str, SlurmNode]:
    """Return, by node name, what sinfo reports about every node that is in any Slurm partition."""
    words = ("sinfo", "--Node", f"--Format={slurm_output.NODE_FORMAT}")
    return ask("describe its nodes", slurm_output.parse_nodes, *words)


def cpus_of(slurm_job: SlurmJob) -> int:
    """Return how many CPUs a job's nodes have, whether or not they are allocated to the job."""
    words = ("sinfo", "--Node", f"--nodes={slurm_job.hostlist}", f"--Format={slurm_output.CPU_FORMAT}")
    return sum(ask("describe the job's nodes", slurm_output.parse_cpus, *words).values())


def nodes_of(slurm_job: SlurmJob) -> list[str]:
    hostlist = slurm_job.hostlist
    if not hostlist:
        return []
    return run(f"expand {hostlist}", "scontrol", "show", "hostnames", hostlist).stdout.split()


def switches() -> dict[str, str]:
    """Return, by node name, its leaf switch or block in Slurm's topology; nothing if it has none."""
    switch_by_node: dict[str, str] = {}
    output = run("show its topology", "scontrol", "show", "topology").stdout
    for switch, hostlist in slurm_output.parse_topology(output).items():
        nodes = run(f"expand {hostlist}", "scontrol", "show", "hostnames", hostlist).stdout.split()
        switch_by_node |= dict.fromkeys(nodes, switch)
    return switch_by_node


def drain(node: str, reason: str) -> None:
    # scontrol strips a quote at either end.
    text = f'Reason="cw-snapshot: {" ".join(reason.split())}"'
    run(f"drain {node}", "scontrol", "update", f"NodeName={node}", "State=DRAIN", text)


def check_expansion(target: SlurmJob) -> None:
    """Check that Slurm can add nodes to this running Slurm job, before any are requested.

    :raises SlurmRefusedError: it can't. Slurm itself would refuse only after it had waited for a free node,
        or preempted another job to get one.
    """
    if not (target.asked_gres or target.exclusive):
        return
    output = run("show its configuration", "scontrol", "show", "config").stdout
    why = target.expansion_obstacle(slurm_output.parse_configuration(output))
    if why:
        raise SlurmRefusedError(
            what=f"add nodes to job {target.number}: it can't expand a job with GPUs or other GRES",
            evidence=[why, "SelectType is select/cons_tres", "nothing was queued or preempted"],
            fix="give the allocation a spare of its own: ask Slurm for one node more than you pass to "
            f"--nodes. For now, `scontrol requeue {target.number}` resumes the job from its newest durable "
            "snapshot; see docs/guides/healing.md.",
        )


def expand(target: SlurmJob, count: int, excluded: Collection[str], limit: timedelta) -> list[str]:
    """Add `count` nodes to a running Slurm job, and return their names. Slurm does this in two steps: the
    nodes are allocated to a second, temporary Slurm job, which then hands them over.

    :param limit: how long the temporary job may wait in Slurm's queue.
    """
    check_expansion(target)
    name = f"cw-snapshot-spare-{target.number}-{os.urandom(6).hex()}"
    seconds = max(2, math.ceil(limit.total_seconds()))  # with 1, salloc does not queue and can't preempt
    what = f"add {count} {'node' if count == 1 else 'nodes'} to job {target.number}"
    # Slurm ignores --exclusive if the job itself shares its nodes.
    words = ["salloc", "--no-shell", "--no-bell", "--exclusive", f"--job-name={name}", f"--nodes={count}"]
    words += [f"--immediate={seconds}", f"--exclude={','.join(excluded)}", *target.expansion_options()]
    # As the job's user, whose limits then apply.
    user: dict[str, Any] = {"user": target.uid, "group": target.gid, "extra_groups": []} if target.uid else {}

    with _cancelled_afterwards(name) as group:
        run(what, *words, limit=limit + COMMAND_TIMEOUT, process_group=group, **user)
        temporary_job = job(f"--name={name}", f"--user={target.uid}")
        new_nodes = nodes_of(temporary_job)
        what = f"add {nodes_text(new_nodes)} to job {target.number}"
        # Shrinking the temporary job to nothing hands its nodes to the job that it expands.
        allocated, output = _resize(what, target, f"JobId={temporary_job.number}", "NumNodes=0")
        if len(set(new_nodes) & allocated) != count:
            raise refusal(what, *output)
    return new_nodes


def shrink(target: SlurmJob, leaving: Collection[str]) -> None:
    """Take nodes out of a running job. Slurm kills the job's steps there."""
    what = f"take {nodes_text(leaving)} out of job {target.number}"
    remaining = [node for node in nodes_of(target) if node not in leaving]
    if remaining:
        allocated, output = _resize(what, target, f"JobId={target.number}", f"NodeList={','.join(remaining)}")
        if allocated & set(leaving):
            raise refusal(what, *output)


def _resize(what: str, target: SlurmJob, *update: str) -> tuple[set[str], list[str]]:
    """Run `scontrol update` to add nodes to a Slurm job or remove some. Return the job's nodes afterwards,
    and scontrol's output.

    The caller must check those nodes, since scontrol's exit status can't be trusted: Slurm 22.05 tries for a
    few seconds, says "Job update not available right now", and exits with 0.
    """
    with tempfile.TemporaryDirectory() as folder:  # scontrol writes slurm_job_N_resize.sh
        completed = run(what, "scontrol", "update", *update, cwd=folder)
    return set(nodes_of(job(f"--jobs={target.number}"))), (completed.stdout + completed.stderr).splitlines()


@contextmanager
def _cancelled_afterwards(name: str) -> Iterator[int]:
    """Cancel the Slurm job of this name when the context ends, even if this process is killed: a watchdog
    process does it.

    Yields the watchdog's process group. salloc must run in that group, so that the watchdog can kill it too.
    """
    command = ["/bin/sh", "-c", _WATCHDOG, "sh", name]
    watchdog = HelperProcess(
        "allocation watchdog", command, HelperMode.GROUP_LEADER, stdio=(PIPE, NULL, NULL), env=_environment()
    )
    last_message = b""
    try:
        yield watchdog.pid
        last_message = b"finished\n"
    finally:
        with suppress(subprocess.TimeoutExpired):  # it keeps trying
            watchdog.communicate(last_message, timeout=COMMAND_TIMEOUT.total_seconds())
