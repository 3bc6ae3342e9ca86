"""Keeps the plugin's rules on this node, and answers its cw-tasks.

Each question has its own connection, and a task asks again until it gets a final answer. So an agent may be
restarted at any time. Threads answer, since a process would delay `scancel` by its start.
"""

from __future__ import annotations

import logging
import re
import socket
from collections import Counter
from pathlib import Path

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import log_dropped
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.node import local_socket
from cw_snapshot.coordinator.node.quotas.connections import caller_of
from cw_snapshot.coordinator.protocol.messages.slurm import SlurmRulesQuestion
from cw_snapshot.coordinator.protocol.messages.topics import NoAnswer
from cw_snapshot.coordinator.records.slurm.fleet_rules import RULES_FILE
from cw_snapshot.coordinator.standby.slurm import on_begin, on_ended, on_term
from cw_snapshot.coordinator.standby.slurm.caller import CallingTask
from cw_snapshot.errors import CwError

_log = logging.getLogger(__name__)
SOCKET = Path("/run/cw-snapshot/slurm.sock")
_QUESTION = re.compile(r"(begin|term|ended|terminated) ([0-9]{1,9})")
_QUESTION_SECONDS = 2
_MOST_OF_USER = 256
_ANSWER_BYTES = 2048
_starting = runtime.new_lock()
_servers: list[SlurmTaskServer] = []


def store_rules(_node: str, settings: Settings, question: SlurmRulesQuestion) -> NoAnswer:
    """Take the rules that the leading policy runner sends. They outlast the agent, and a reboot."""
    serve_tasks(settings)
    path = settings.state_dir / RULES_FILE
    with _starting:
        if not path.exists() or path.read_text() != question["text"]:
            new = path.with_suffix(".new")
            new.write_text(question["text"])
            new.replace(path)
    return {}


def serve_tasks(settings: Settings) -> None:
    """Answer tasks until this process ends. May be repeated.

    :raises SocketError: the socket can't be made.
    """
    with _starting:
        if not _servers:
            listener = local_socket.listen(SOCKET)
            _servers.append(SlurmTaskServer(settings))
            runtime.start_thread(_servers[0].accept, listener, name=SOCKET.name)


class SlurmTaskServer:
    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._last_error = ""
        self._counting = runtime.new_lock()
        self._open: Counter[str] = Counter()
        """The connections of each user, so that none can use up another's."""

    def accept(self, listener: socket.socket) -> None:
        listener.listen(4 * _MOST_OF_USER)  # all tasks of a step get SIGTERM at once
        while True:
            try:
                self._start(listener.accept()[0])
            except CwError as error:  # the caller has gone
                log_dropped(error)
            except (OSError, RuntimeError) as error:  # out of descriptors or threads
                log_dropped(error)
                runtime.sleep(0.01)

    def _start(self, connection: socket.socket) -> None:
        pid, uid, _ = local_socket.credentials(connection)
        user = caller_of(pid, uid)
        with self._counting:
            if self._open[user] >= _MOST_OF_USER:
                connection.close()
                return
            runtime.start_thread(self._serve, connection, user, name="slurm task")
            self._open[user] += 1

    def _serve(self, connection: socket.socket, user: str) -> None:
        try:
            with connection:
                connection.settimeout(_QUESTION_SECONDS)
                self._answer(connection)
        except (CwError, OSError) as error:  # to hang up means "deliver the signal", or "ask again"
            if str(error) != self._last_error:
                _log.info("a Slurm task of %s gets no answer: %s", user, error)
            self._last_error = str(error)
        except Exception as error:
            log_unexpected(error)
        finally:
            with self._counting:
                self._open -= Counter([user])

    def _answer(self, connection: socket.socket) -> None:
        question = _QUESTION.fullmatch(connection.recv(64).decode(errors="replace"))
        if question is None:
            return
        connection.send(b"received")
        caller = CallingTask.of(connection, self._settings)
        number = int(question[2])
        if question[1] == "begin":
            connection.send(on_begin.answer(caller, number).encode(errors="replace")[:_ANSWER_BYTES])
        elif question[1] == "term":
            connection.send(b"hold" if on_term.must_hold(caller) else b"pass")
        else:
            on_ended.record_end(caller, number, by_itself=question[1] == "ended")
