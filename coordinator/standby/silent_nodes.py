"""Decides which unreachable nodes a standby may count as dead before it restores its job. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from cw_snapshot.coordinator.protocol.port_probe import ProbeResult


@dataclass(slots=True)
class SilentNodes:
    """Tracks for how long unreachable nodes have shown no sign of life, to decide when a standby may count
    them as dead and restore its job.

    A waiting standby means that the scheduler has restarted the job's containers. That is accepted as proof
    of death for a node that does not react at all, but not for one that still reacts to a connection to its
    agent's port. With the store in Kubernetes, the nodes of a pod's job need more: see :mod:`pod_hosts`.

    :param patience: for how many seconds a node must show no sign of life.
    """

    patience: float
    _since: dict[str, float] = field(default_factory=dict)

    def reasons_to_wait(
        self, signs: Mapping[str, ProbeResult], hosts: Collection[str], now: float
    ) -> list[str]:
        """Return a reason to delay the restore for each node that may still run the job.

        :param signs: the result of probing the agent's port, for each node that doesn't answer and is not
            known to be off.
        :param hosts: the nodes where the job is known to have run. Any other node that refuses the connection
            is waited for only long enough for its agent to restart: it must not hold up all jobs of the
            cluster.
        """
        self._since = {
            node: self._since.get(node, now)
            for node, sign in signs.items()
            if sign is ProbeResult.NONE or (sign is ProbeResult.REFUSES and node not in hosts)
        }
        dead = {node for node, since in self._since.items() if now - since >= self.patience}
        return [f"{node}: {sign.value}" for node, sign in signs.items() if node not in dead]
