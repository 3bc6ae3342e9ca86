"""The agent's UDP port, on which it renews leases, tells the outcomes of migrations, and answers pings."""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.protocol import lease_renewals, migration_outcome, port_probe
from cw_snapshot.coordinator.protocol.migration_outcome import MigrationOutcome
from cw_snapshot.coordinator.records.jobs.decision_log import DecisionLog

_MOST_DATAGRAMS = 4096
"""How many waiting datagrams are answered together."""
_RECEIVE_BUFFER = 4 << 20
"""Bytes of the UDP socket's buffer, in which the requests of thousands of lease guards wait while the witness
writes its file. The default holds about 200.
"""
_SO_RCVBUFFORCE = 33
_log = logging.getLogger(__name__)


class DatagramServer:
    """Answers datagrams in a thread, for as long as the agent lives.

    :param renew: answers lease guards' requests for renewal.
    """

    def __init__(self, state_dir: Path, renew: Callable[[Sequence[bytes]], Sequence[bytes | None]]) -> None:
        self._renew = renew
        self._decisions = DecisionLog(state_dir)
        self._logged_warnings: set[str] = set()

    def start(self, address: str) -> None:
        """Listen on the agent's HOST:PORT."""
        try:
            link, resolved = migration_outcome.datagram_socket(address)
            link.bind(resolved)
            with dropping(OSError):  # only root may exceed net.core.rmem_max
                link.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _RECEIVE_BUFFER)
        except OSError as error:
            self._warn_once(
                f"warning: can't answer questions about migrations and leases on UDP {address}: {error}"
            )
        else:
            runtime.start_thread(self._answer, link, name="datagrams")

    def _answer(self, link: socket.socket) -> None:
        while True:
            with self._warning_of_errors():
                self.answer_waiting(link)

    def answer_waiting(self, link: socket.socket) -> None:
        """Wait for a datagram, and answer it together with all others that have arrived."""
        renewals: list[tuple[bytes, Any]] = []
        with dropping(BlockingIOError):
            for count in range(_MOST_DATAGRAMS):
                flags = socket.MSG_DONTWAIT if count else 0  # wait only for the first
                question, asker = link.recvfrom(lease_renewals.MAX_BYTES, flags)
                if question.startswith(lease_renewals.ASK):
                    renewals.append((question, asker))
                    continue
                with self._warning_of_errors():
                    reply = self._reply_to(question)
                    if reply:
                        link.sendto(reply, asker)

        grants = self._renew([question for question, _ in renewals])
        for grant, (_, asker) in zip(grants, renewals, strict=True):
            if grant:
                with self._warning_of_errors():
                    link.sendto(grant, asker)

    def _reply_to(self, question: bytes) -> bytes | None:
        """Answer a ping, or a question about a migration. Asking aborts one that is not yet committed."""
        if question == port_probe.PING:
            return port_probe.PONG
        return migration_outcome.answer_datagram(
            question[: migration_outcome.MAX_BYTES],
            self._decisions.key,
            lambda operation: self._decisions.write(operation, MigrationOutcome.ENDED),
        )

    @contextmanager
    def _warning_of_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            log_unexpected(error)
            self._warn_once(f"warning: a question about a migration or a lease went unanswered: {error}")

    def _warn_once(self, text: str) -> None:
        """Log a warning, unless the same text was logged before."""
        if text not in self._logged_warnings:
            self._logged_warnings.add(text)
            _log.warning("%s", text)
