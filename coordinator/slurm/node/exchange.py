"""Makes room for a gang's saved trees: kills the servers that its members have started afresh.

Invariant: when a node says that its tasks are clear, no process of those servers exists, and no wrapper will
start one (P10).
"""

from __future__ import annotations

import os
import signal
from contextlib import ExitStack

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_each
from cw_snapshot.coordinator.cluster.slurm_steps import ANSWER_TIME, StepSurvey
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.messages.slurm import SLURM_CLEAR, ClearTasksAnswer, ClearTasksQuestion
from cw_snapshot.coordinator.records.slurm import local_tasks
from cw_snapshot.coordinator.schedulers.host_lists import compress
from cw_snapshot.coordinator.slurm.node import gang_places
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry
from cw_snapshot.snapshot.kernel import orphans, procfs

_POLL_SECONDS = 0.05
_ANSWER_SECONDS = ANSWER_TIME.total_seconds() / 2
_ROUNDS = 4


class ServersRemainError(CwError):
    """The servers that the job's script has started again have not ended on {nodes}.

    Fix: look there for processes of the job that hang in the kernel. The restore is tried until `resume_wait`
    is over.
    """

    code = "servers-remain"
    exit_code = ExitCode.REFUSED
    retry = Retry.LATER
    blames = Blame.JOB


def make_room(cluster: Cluster, step: str, survey: StepSurvey) -> None:
    """Return once all nodes of a surveyed gang are clear.

    :raises ServersRemainError:
    :raises CwError: a node does not answer, or a task has ended.
    """
    remaining = survey.tasks_by_node()
    with cluster.connect(list(remaining)) as clients:
        for _ in range(_ROUNDS):
            requests = {
                node: (clients[node], ClearTasksQuestion(step=step, tasks=tasks))
                for node, tasks in remaining.items()
            }
            answers = answers_of(ask_each(SLURM_CLEAR, requests, ANSWER_TIME))
            remaining = {node: tasks for node, tasks in remaining.items() if not answers[node]["is_clear"]}
            if not remaining:
                return
    raise ServersRemainError(nodes=compress(remaining))


def clear(_node: str, settings: Settings, question: ClearTasksQuestion) -> ClearTasksAnswer:
    """:raises ProcessGoneError: a task has ended."""
    for task in question["tasks"]:
        daemon, place, _ = gang_places.place_of(question["step"], task)
        gang_places.write(settings, daemon, place)
        local_tasks.leave_mark(task["pid"], local_tasks.EXCHANGED)
    give_up_at = runtime.monotonic() + _ANSWER_SECONDS
    while True:
        occupied = [task for task in question["tasks"] if not _is_emptied(task["pid"])]
        if not occupied or runtime.monotonic() > give_up_at:
            return {"is_clear": not occupied}
        runtime.sleep(_POLL_SECONDS)


def _is_emptied(reaper: int) -> bool:
    """Kill a wrapper's children. It adopts theirs, so it has none only when all its descendants are gone."""
    facts = local_tasks.read(reaper)
    # It has given up waiting, so its command is the job's own now. The restore finds its tether closed.
    if facts is None or facts.state not in ("waiting", local_tasks.AFRESH, "exited"):
        return True
    children = orphans.children_by_age(reaper)
    for child in children:
        _kill_child(reaper, child)
    return facts.state == "waiting" and not children


def _kill_child(reaper: int, child: int) -> None:
    with dropping(OSError, procfs.ProcessGoneError), ExitStack() as stack:
        pidfd = os.pidfd_open(child)
        stack.callback(os.close, pidfd)
        if procfs.read_stat(child).ppid == reaper:  # the pid may be another process's by now
            signal.pidfd_send_signal(pidfd, signal.SIGKILL)
