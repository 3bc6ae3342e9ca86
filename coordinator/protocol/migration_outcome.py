"""The verdict of a move, and how a node without a coordinator asks the deciding node for it.

Question and answer are one UDP datagram each, at the address and port of the decider's agent, signed with a
key of this move. A verdict never changes, so loss, repeats and replays do no harm.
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
_HELLO, _HERE, _SETTLE = "hello", "here", "settle"


class MigrationOutcome(StrEnum):
    """Which copy of the moving trees lives."""

    WENT = "went"
    """Those on the destinations."""
    ENDED = "ended"
    """Those on the sources: the move is off."""


@dataclass(frozen=True, slots=True)
class DecidingNode:
    """The node that keeps a move's verdict."""

    node: str
    address: str
    """HOST:PORT of its agent."""
    key: str
    """In hex."""

    def is_reachable(self, operation: str, limit: timedelta) -> bool:
        """Whether questions get through. Decides nothing."""
        return self._ask(operation, _HELLO, limit) == _HERE

    def ask_outcome(self, operation: str, limit: timedelta) -> MigrationOutcome | None:
        """The verdict, which becomes ENDED if there was none yet. None if there is no answer."""
        word = self._ask(operation, _SETTLE, limit)
        return MigrationOutcome(word) if word in tuple(MigrationOutcome) else None

    def _ask(self, operation: str, word: str, limit: timedelta) -> str:
        with suppress(OSError, ValueError):
            link, address = datagram_socket(self.address)
            with link:
                link.settimeout(limit.total_seconds())
                link.sendto(_signed(self.key, operation, word), address)
                return _verify(link.recv(MAX_BYTES), {operation: self.key}.get)[2]
        return ""


def datagram_socket(address: str) -> tuple[socket.socket, Any]:
    """A UDP socket that suits HOST:PORT, and that address resolved."""
    host, _, port = address.rpartition(":")
    found = socket.getaddrinfo(host.strip("[]") or None, port, 0, socket.SOCK_DGRAM, 0, socket.AI_PASSIVE)
    family, *_, resolved = found[0]
    return socket.socket(family, socket.SOCK_DGRAM), resolved


def answer_datagram(
    question: bytes, key_of: Callable[[str], str | None], settle: Callable[[str], MigrationOutcome]
) -> bytes | None:
    """The answer to a datagram; None for anything but a properly signed question.

    :param key_of: the key of an operation that this node decides. Gets untrusted names.
    :param settle: returns an operation's verdict, which it sets to ENDED if there is none.
    """
    try:
        key, operation, word = _verify(question, key_of)
    except ValueError:
        return None
    if word not in (_HELLO, _SETTLE):
        return None
    return _signed(key, operation, _HERE if word == _HELLO else settle(operation))


def _signed(key: str, operation: str, word: str) -> bytes:
    text = b" ".join([_VERSION, operation.encode(), word.encode()])
    return text + b" " + hmac.digest(bytes.fromhex(key), text, "sha256").hex().encode()


def _verify(datagram: bytes, key_of: Callable[[str], str | None]) -> tuple[str, str, str]:
    _, operation, word, _ = datagram.decode("ascii").split(" ")
    key = key_of(operation)
    if key is None or not hmac.compare_digest(datagram, _signed(key, operation, word)):
        raise ValueError("not signed with the key of that move")
    return key, operation, word
