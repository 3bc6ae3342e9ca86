"""Has the nodes of a requeued job fetch its first saved step, while its script has yet to reach that step.

    cw-prefetcher JOB UID ATTEMPT MEMORY_BYTES

The agent of the batch script's node starts this process (`on_begin.py`).
"""

from __future__ import annotations

import logging
import os
import sys
from dataclasses import replace
from functools import partial

from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.config.settings import load_settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.logs.setup import set_up_logging
from cw_snapshot.coordinator.records.owners import of_uid
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord, passes_over
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.recovery.resume.prefetch import PrefetchOrder, in_order_of_nodes, prefetch_while
from cw_snapshot.errors import CwError

_log = logging.getLogger("cw_snapshot.coordinator.slurm.node.prefetcher")
_FIRST_WAIT = 0.5
"""A script that reaches its step within so many seconds gains nothing from a prefetch."""


def may_resume(record: SlurmJobRecord | None, attempt: int, job: str) -> bool:
    """Return whether this attempt may yet resume the saved step with this id, or is doing so."""
    if record is None or record.attempt != attempt or record.is_over:
        return False
    outcomes = [start.outcome for start in record.starts.values() if start.id == job]
    if outcomes:
        return not {"resumed", "anew", "failed"}.intersection(outcomes)
    return any(step.id == job for step in record.resumable)


def main(number: int, uid: int, attempt: int, memory_bytes: int) -> None:
    runtime.sleep(_FIRST_WAIT)
    settings = load_settings(os.environ, {})
    documents = SlurmDocuments(open_store(settings))
    record = documents.find(number, uid)
    if not (record and record.resumable):
        return
    saved = record.resumable[0]
    has_reached_step = saved.step in record.starts and not (saved.container or saved.members)
    if has_reached_step or record.has_restored(saved.step):
        return
    fleet = documents.fleet()
    if fleet and fleet.repository:
        settings = replace(settings, repository=fleet.repository)
    place = partial(in_order_of_nodes, nodes=node_lists.parse(record.nodes))
    order = PrefetchOrder(saved.id, of_uid(uid), partial(passes_over, saved), place, memory_bytes)
    prefetch_while(lambda: may_resume(documents.find(number, uid), attempt, saved.id), order, settings)


if __name__ == "__main__":
    set_up_logging("prefetcher")
    try:
        main(*map(int, sys.argv[1:]))
    except CwError as failure:
        _log.info("Slurm job %s: nothing is prefetched: %s", sys.argv[1], failure.message)
