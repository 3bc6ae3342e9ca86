"""Stands in for the lease guards. Their datagrams and the witnesses are real, but they end no tree."""

from __future__ import annotations

import secrets
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from benchmarks.hollow.nodes.trees import find
from cw_snapshot.coordinator.node.lease_guard_start import FIRST_GRANT_TIMEOUT, NotGuardedError
from cw_snapshot.coordinator.protocol import lease_renewals
from cw_snapshot.coordinator.protocol.lease_rules import Lease, majority

_ROUND_SECONDS = 1.0
"""That of a real guard."""
_guards: list[HollowGuard] = []


class HollowGuard:
    def __init__(
        self, lease: Mapping[str, Any], node: str, _store: object, tree: int, init: int, _log: object
    ):
        self.tree = find(init)
        self._document = lease
        self._lease = Lease(**lease)
        guard = secrets.token_hex(8)
        self._request = lease_renewals.Renewal(lease["job"], lease["serial"], guard, tree, node, "", 0)

    def ask(self, link: socket.socket) -> None:
        for witness, address in self._lease.witnesses.items():
            host, _, port = address.rpartition(":")
            request = self._request._replace(witness=witness, sent=lease_renewals.now())
            with suppress(OSError):  # the witness is dead
                link.sendto(request.signed(lease_renewals.ASK, self._lease.key), (host, int(port)))

    def confirm(self) -> None:
        granting = set()
        with socket.socket(type=socket.SOCK_DGRAM) as link:
            link.settimeout(_ROUND_SECONDS * self.tree.node.scenario.patience)
            for _ in range(FIRST_GRANT_TIMEOUT.seconds):
                self.ask(link)
                with suppress(TimeoutError):
                    while len(granting) < majority(self._lease.witnesses):
                        granting.add(link.recvfrom(lease_renewals.MAX_BYTES)[1])
                    self.tree.lease = self._document
                    _guards.append(self)
                    return
        raise NotGuardedError(tree=self._request.tree, job=self._lease.job, why="no majority grants it")


def keep_renewing(patience: int) -> None:
    """Renew the leases of all trees of this process, for ever."""
    with socket.socket(type=socket.SOCK_DGRAM) as link:
        while True:
            time.sleep(_ROUND_SECONDS * patience)
            for guard in _guards:
                if not guard.tree.ended.is_set():
                    guard.ask(link)
