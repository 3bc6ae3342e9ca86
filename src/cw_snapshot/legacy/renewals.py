"""Asks a witness that does not know the topic `lease-renewals` which leases it renews.

A *topic* is a kind of question to an agent. `lease-renewals` asks about all jobs at once.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from cw_snapshot.coordinator.cluster.agents import AgentClient
from cw_snapshot.coordinator.cluster.lease_quorum import ask_witness
from cw_snapshot.coordinator.node.lease_witness import renewals_json
from cw_snapshot.coordinator.protocol.messages.topics import RenewalsJson
from cw_snapshot.coordinator.records.directory import StateDamagedError
from cw_snapshot.errors import CwError

_log = logging.getLogger(__name__)


def ask_job_by_job(client: AgentClient, jobs: Sequence[str]) -> dict[str, RenewalsJson]:
    """Get the renewals from an older agent, which can only be asked about one job at a time."""
    renewals = {}
    for job in jobs:
        try:
            # An empty request changes nothing. The reply has the witness's `book`, its record of the job's
            # leases.
            reply = ask_witness(client, job, {})
        except CwError as error:
            if error.code != StateDamagedError.code:
                raise
            _log.debug("witness %s renews no lease of job %s: %s", client.node, job, error.message)
        else:
            if reply.book.leases:
                renewals[job] = renewals_json(reply.book, reply.renewed)
    return renewals
