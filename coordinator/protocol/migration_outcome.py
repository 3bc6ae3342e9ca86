"""Whether a migration is committed or aborted, and how a node that has lost its coordinator asks for this
outcome. It asks the *deciding node*, the one destination that records it.

Question and answer are one UDP datagram each, at the address and port of the deciding node's agent, signed
with a key of this migration. An outcome never changes, so loss, repeats and replays do no harm. The outcome
is written in coordinator/node/phases/migration/commit.py.
"""

from __future__ import annotations

import hmac
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from enum import StrEnum
from typing import Any

_VERSION = b"cw-verdict-1"
MAX_BYTES = 256
_HELLO = "hello"
_HERE = "here"
_SETTLE = "settle"


class MigrationOutcome(StrEnum):
    """Whether a migration is committed or aborted, and so which copy of its trees lives."""

    WENT = "went"
    """The migration is committed: the job continues on the destinations, and the copies on the sources are
    killed.
    """
    ENDED = "ended"
    """The migration is aborted: the job continues on the sources, and the copies on the destinations are
    killed.
    """


@dataclass(frozen=True, slots=True)
class DecidingNode:
    """The destination node that writes and keeps a migration's outcome."""

    node: str
    address: str
    """HOST:PORT of the agent on the node that records the migration's outcome."""
    key: str
    """The key that signs this migration's datagrams, in hex."""

    def is_reachable(self, operation: str, limit: timedelta) -> bool:
        """Return whether the node that records the migration's outcome answers our UDP datagrams. Unlike a
        question for the outcome, this does not abort the migration.
        """
        return self._ask(operation, _HELLO, limit) == _HERE

    def ask_outcome(self, operation: str, limit: timedelta) -> MigrationOutcome | None:
        """Ask this node whether the migration is committed or aborted; None if there is no answer. Asking
        aborts a migration that is not yet committed.
        """
        word = self._ask(operation, _SETTLE, limit)
        return MigrationOutcome(word) if word in tuple(MigrationOutcome) else None

    def _ask(self, operation: str, word: str, limit: timedelta) -> str:
        """Send one signed word, and return the word of the answer; "" if no valid answer comes in time."""
        with suppress(OSError, ValueError):
            link, address = datagram_socket(self.address)
            with link:
                link.settimeout(limit.total_seconds())
                link.sendto(_signed(self.key, operation, word), address)
                key_of = {operation: self.key}.get
                _, _, answer = _verify(link.recv(MAX_BYTES), key_of)
                return answer
        return ""


def datagram_socket(address: str) -> tuple[socket.socket, Any]:
    """Resolve HOST:PORT, and return a UDP socket of the right family with the resolved address."""
    host, _, port = address.rpartition(":")
    candidates = socket.getaddrinfo(
        host.strip("[]") or None, port, 0, socket.SOCK_DGRAM, 0, socket.AI_PASSIVE
    )
    family, *_, resolved = candidates[0]
    return socket.socket(family, socket.SOCK_DGRAM), resolved


def answer_datagram(
    question: bytes, key_of: Callable[[str], str | None], settle: Callable[[str], MigrationOutcome]
) -> bytes | None:
    """Return the answer to a UDP datagram that asks whether a migration is committed, or None if it is not a
    properly signed question.

    :param key_of: returns the key of an operation that this node decides. It is called with untrusted names.
    :param settle: returns an operation's outcome, after aborting the migration if it has none yet.
    """
    try:
        key, operation, word = _verify(question, key_of)
    except ValueError:
        return None
    if word not in (_HELLO, _SETTLE):
        return None
    return _signed(key, operation, _HERE if word == _HELLO else settle(operation))


def _signed(key: str, operation: str, word: str) -> bytes:
    """Return the datagram `VERSION OPERATION WORD SIGNATURE`."""
    text = b" ".join([_VERSION, operation.encode(), word.encode()])
    return text + b" " + hmac.digest(bytes.fromhex(key), text, "sha256").hex().encode()


def _verify(datagram: bytes, key_of: Callable[[str], str | None]) -> tuple[str, str, str]:
    """Return the key, operation and word of a datagram. Raise ValueError unless it is properly signed."""
    _, operation, word, _ = datagram.decode("ascii").split(" ")
    key = key_of(operation)
    if key is None or not hmac.compare_digest(datagram, _signed(key, operation, word)):
        raise ValueError("not signed with the key of that migration")
    return key, operation, word
