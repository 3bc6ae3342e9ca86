"""Answers the short questions of a node's tasks or pods, each in a thread."""

from __future__ import annotations

import logging
import socket
from collections import Counter
from collections.abc import Callable

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import log_dropped
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.node.quotas.connections import caller_of
from cw_snapshot.errors import CwError

_log = logging.getLogger(__name__)
_QUESTION_SECONDS = 2
_BACKLOG = 1024
"""It is large, because all tasks of a Slurm step get SIGTERM, and so ask, at once."""


class QuestionServer:
    """Accepts connections on a unix socket, and calls `answer` for each in a new thread.

    :param who: names the callers in the log.
    :param most_of_user: how many connections one user or container may have at once.
    """

    def __init__(
        self,
        who: str,
        answer: Callable[[socket.socket], None],
        credentials: Callable[[socket.socket], tuple[int, int, int]],
        most_of_user: int,
    ) -> None:
        self._who = who
        self._answer = answer
        self._credentials = credentials
        self._most_of_user = most_of_user
        self._last_error = ""
        self._count_lock = runtime.new_lock()
        self._open: Counter[str] = Counter()
        """The connections of each user or container, so that none can use up another's."""

    def start(self, listener: socket.socket) -> None:
        listener.listen(_BACKLOG)
        runtime.start_thread(self._accept, listener, name="questions")

    def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                self._start(listener.accept()[0])
            except CwError as error:  # the caller has gone
                log_dropped(error)
            except (OSError, RuntimeError) as error:  # out of descriptors or threads
                log_dropped(error)
                runtime.sleep(0.01)

    def _start(self, connection: socket.socket) -> None:
        pid, uid, _ = self._credentials(connection)
        user = caller_of(pid, uid)
        with self._count_lock:
            if self._open[user] >= self._most_of_user:
                connection.close()
                return
            runtime.start_thread(self._serve, connection, user, name="question")
            self._open[user] += 1

    def _serve(self, connection: socket.socket, user: str) -> None:
        try:
            with connection:
                connection.settimeout(_QUESTION_SECONDS)
                self._answer(connection)
        except (CwError, OSError) as error:  # to hang up means "deliver the signal", or "ask again"
            if str(error) != self._last_error:
                _log.info("%s of %s gets no answer: %s", self._who, user, error)
            self._last_error = str(error)
        except Exception as error:
            log_unexpected(error)
        finally:
            with self._count_lock:
                self._open -= Counter([user])  # this also drops a count of 0
