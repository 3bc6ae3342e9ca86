"""Runs the preflight of `take --gpu` on a running tree, without a repository or a coordinator.

It is the take's own code, so that a check and a take can't disagree.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import NoReturn

from cw_snapshot.coordinator.config.settings import load_settings
from cw_snapshot.coordinator.node.phases.nccl_take import NcclTakeParticipant
from cw_snapshot.coordinator.node.phases.participant import OperationContext
from cw_snapshot.coordinator.protocol.node_requests import NodeTakeRequest
from cw_snapshot.coordinator.records.jobs.local import JobStore
from cw_snapshot.snapshot.findings import Finding


class _NoRepository:
    """Stands where a take has its repository and its broker. A check stores nothing."""

    def open(self) -> NoReturn:
        raise AssertionError("a check has no repository")

    def claim(self, ids: Sequence[bytes]) -> NoReturn:
        self.open()


def take_findings(store: JobStore, job: str) -> list[Finding]:
    """Return what the preflight of a take would find now. The job is not stopped, and NCCL not frozen."""
    settings = load_settings(os.environ, {})
    no_repository = _NoRepository()
    context = OperationContext(settings, store, no_repository.open, no_repository, lambda _done, _total: None)
    request = NodeTakeRequest(job, gpu=True, plan_only=True, nccl=settings.nccl_timeout)
    return NcclTakeParticipant(request, context).check()
