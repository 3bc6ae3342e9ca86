"""When a cluster's certificates expire, for the policy runner's metrics."""

from __future__ import annotations

import os
import threading
import time
from datetime import timedelta
from pathlib import Path

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.diagnostics.node_checkups import certificates_of
from cw_snapshot.coordinator.host.trusted_paths import warn_once
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.node.monitoring.checkup import certificates_json
from cw_snapshot.coordinator.protocol.messages.checkup import CertificatesJson

_INTERVAL = timedelta(minutes=10)


class CertificateExpiry:
    """Follows the expiry of this machine's certificate, the agents' and their authority's."""

    def __init__(self, cluster_file: Path) -> None:
        self._cluster_file = cluster_file
        self._nodes: dict[str, CertificatesJson] = {}
        """Each node's last answer. It is kept, since a node whose certificate has expired can't answer."""
        self._earliest: dict[tuple[str, str], float] = {}

    def start(self) -> None:
        threading.Thread(target=self._follow, name="expiry", daemon=True).start()

    def earliest(self) -> dict[tuple[str, str], float]:
        """Return the first expiry of each kind of certificate, by kind and by the node that has it."""
        return self._earliest

    def refresh(self) -> None:
        cluster = Cluster.load(self._cluster_file)
        our_certificates = certificates_json(cluster.identity)
        # In Kubernetes the nodes are not asked: each has its own runner, and all certificates expire with
        # the authority.
        if "KUBERNETES_SERVICE_HOST" not in os.environ:
            last_answers = self._nodes | certificates_of(cluster)
            self._nodes = {node: last_answers[node] for node in cluster.nodes if node in last_answers}
        earliest = {("coordinator", ""): our_certificates["expires"]}
        earliest["authority", ""] = min(
            certificates["authority_expires"] for certificates in (our_certificates, *self._nodes.values())
        )
        if self._nodes:
            first_to_expire = min(self._nodes, key=lambda node: self._nodes[node]["expires"])
            earliest["node", first_to_expire] = self._nodes[first_to_expire]["expires"]
        self._earliest = earliest

    def _follow(self) -> None:
        while True:
            try:
                self.refresh()
            except Exception as error:  # the last values stay
                log_unexpected(error)
                warn_once(f"the certificates' expiry is not known: {error}")
            time.sleep(_INTERVAL.total_seconds())
