"""Stores the rules by which our Slurm plugin wraps this node's tasks in cw-task, and answers those cw-tasks.

The questions are (docs/internals/slurm.md):

- `begin SECONDS`: the task has waited so long after a requeue. Is it to start, or is it being restored?
- `term`, whose number is not used: is it to `hold` back a SIGTERM for a save, or `pass` it on?
- `signal`: likewise for the job's own signal (`--signal`). That is `plain` if it is no notice.
- `ended STATUS`, `terminated STATUS`: it has exited by itself, or after a SIGTERM or a notice.
- `over STATUS`: the batch script is about to end the job. Has it left work unfinished?
- `exit STATUS`: is it to `hold` that exit back until the job is requeued, or `pass` it on to Slurm?

Each question has its own connection, and a task asks again until it gets a final answer. So an agent may be
restarted at any time. Threads answer, since a process would delay `scancel` by its start.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import TypeVar

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.slurm_allocation import UNCHANGED_LABEL
from cw_snapshot.coordinator.node import local_socket
from cw_snapshot.coordinator.node.prefetch.answers import FETCHER
from cw_snapshot.coordinator.node.programs import keep_imported
from cw_snapshot.coordinator.node.quotas.question_server import QuestionServer
from cw_snapshot.coordinator.node.same_step.injection import publish_hook
from cw_snapshot.coordinator.protocol.messages.slurm import SlurmRulesQuestion
from cw_snapshot.coordinator.protocol.messages.topics import NoAnswer
from cw_snapshot.coordinator.records.slurm.fleet_rules import RULES_FILE, SOCKET
from cw_snapshot.coordinator.records.slurm.saves import SAVER
from cw_snapshot.coordinator.recovery.needless_waits import WaitWatcher
from cw_snapshot.coordinator.schedulers.slurm_client import SlurmRefusedError
from cw_snapshot.coordinator.slurm.node import (
    finished_jobs,
    lost_signals,
    on_begin,
    on_ended,
    on_exit,
    on_over,
    on_term,
    same_step,
)
from cw_snapshot.coordinator.slurm.node.caller import CallingTask
from cw_snapshot.coordinator.slurm.node.step_reporter import report_steps
from cw_snapshot.coordinator.slurm.node.unsignalled import watch_scripts
from cw_snapshot.storage.backends.urls import backend_modules

_QUESTION = re.compile(r"(begin|term|signal|ended|terminated|exit|over) ([0-9]{1,9})")
_HOOK_RULE = re.compile(r"(?m)^(\S+ ){4}(same-step|mirror)\b")
_HOOKS_MARK = "slurm-hooks"
"""A file in the state directory once a rule has had the same-step hook. Jobs with it outlast their rule."""
_MOST_OF_USER = 256
_QUESTION_BYTES = 64
_ANSWER_BYTES = 2048
_RETRY_SECONDS = 1.5
_T = TypeVar("_T")
_starting = runtime.new_lock()
_servers: list[QuestionServer] = []
_hook_watchers: list[WaitWatcher] = []


def store_rules(node: str, settings: Settings, question: SlurmRulesQuestion) -> NoAnswer:
    """Take the rules that the leading policy runner sends. They outlast the agent, and a reboot."""
    if _HOOK_RULE.search(question["text"]):
        (settings.state_dir / _HOOKS_MARK).touch()
    serve_tasks(node, settings)
    modules = backend_modules(question["repository"] or settings.repository)
    keep_imported(modules)
    for module in modules:  # a requeued script waits while this agent reads what its snapshot needs
        runtime.in_background(partial(import_module, module))
    path = settings.state_dir / RULES_FILE
    with _starting:
        if not path.exists() or path.read_text() != question["text"]:
            temporary = path.with_suffix(".new")
            temporary.write_text(question["text"])
            temporary.replace(path)
    return {}


def serve_tasks(node: str, settings: Settings) -> None:
    """Answer tasks, and report their steps, until this process ends. May be repeated.

    :raises SocketError: the socket can't be made.
    """
    with _starting:
        if not _servers:
            listener = local_socket.listen(SOCKET)
            _servers.append(
                QuestionServer(
                    "a Slurm task", partial(_answer, settings), local_socket.credentials, _MOST_OF_USER
                )
            )
            _servers[0].start(listener)
            keep_imported([SAVER, on_begin.RESTORER, on_begin.PREFETCHER, FETCHER])
            runtime.start_thread(watch_scripts, settings, name="batch scripts")
            runtime.start_thread(report_steps, node, settings, name="steps")
        if (settings.state_dir / _HOOKS_MARK).exists():
            _serve_hooks(settings)


def _serve_hooks(settings: Settings) -> None:
    """Do an agent's part for jobs with the same-step hook. cw-task finds that beside our socket."""
    if _hook_watchers:
        return
    with dropping(OSError):  # tasks then start without it
        publish_hook(SOCKET.parent)
    waits = WaitWatcher(settings, UNCHANGED_LABEL, lambda job, _: same_step.is_requeue_due(settings, job))
    _hook_watchers.append(waits)
    runtime.start_thread(waits.run, name="waits")
    runtime.start_thread(same_step.free_memory, settings, name="rescues")


def _with_retries(caller: CallingTask, decide: Callable[[], _T]) -> _T:
    """Ask Slurm again if it has failed at once. Without an answer, the task passes its signal or exit on."""
    give_up_at = runtime.monotonic() + _RETRY_SECONDS
    while True:
        try:
            return decide()
        except SlurmRefusedError:
            if runtime.monotonic() > give_up_at:
                raise
        runtime.sleep(caller.poll_seconds)  # for so long, the step's tasks share the failure


def _answer(settings: Settings, connection: socket.socket) -> None:
    question = _QUESTION.fullmatch(connection.recv(_QUESTION_BYTES).decode(errors="replace"))
    if question is None:
        return
    connection.send(b"received")
    caller = CallingTask.of(connection, settings)
    kind = question[1]
    number = int(question[2])
    if kind == "begin":
        word = on_begin.answer(caller, number)
        connection.send(word.encode(errors="replace")[:_ANSWER_BYTES])
        if word in ("wait", "restoring"):
            lost_signals.end_waiting_task(caller)
    elif kind in ("term", "signal"):
        came_at = runtime.time()
        try:
            decide = partial(on_term.answer, caller, is_term=kind == "term")
            word = _with_retries(caller, decide)
            connection.send(word.encode())
        except SlurmRefusedError:
            on_term.note_unexplained_signal(caller, came_at)
            raise
        if word == "pass":
            on_over.note_signal(caller)
    elif kind == "over":
        connection.send(on_over.answer(caller, number).encode())
    elif kind == "exit":
        finished_jobs.note_exit(caller, number)
        is_withheld = _with_retries(caller, partial(on_exit.must_withhold, caller, number))
        if not is_withheld:
            on_exit.note_passed_work(caller)
        connection.send(b"hold" if is_withheld else b"pass")
    else:
        on_ended.record_end(caller, number, by_itself=kind == "ended")
        lost_signals.end_saved_task(caller, number)
