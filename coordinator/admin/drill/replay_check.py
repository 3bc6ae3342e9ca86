"""`drill --same-step`: the drill's job loses its last tree, and must come back at the same step.

A same-step recovery (docs/internals/same-step.md) first rescues the newest training state from the surviving
ranks. It then restores the snapshot, and the job replays: it skips the steps that were finished before the
loss. If no step can be skipped, the recovery is a plain rollback to the snapshot.

Until it loses the tree, the drill's job is an undisturbed copy of the real one. So the check is:

1. The hook, our code inside each rank, writes the checksums of the rank's tensors after one step. The ranks
   then stand still.
2. With `--mirror`, which copies each rank's state to another node, wait for the copies of that step.
3. Kill the last tree, and recover the job.
4. The hooks write checksums again after the last skipped step. They must equal those of 1.

A rank's checksums cover its training `state`, and the other tensors that are `kept` from step to step.
If the hooks can't give checksums, the recovery is still tried, but nothing is compared.
"""

from __future__ import annotations

import json
import os
import secrets
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.host.signals import raise_if_interrupted
from cw_snapshot.coordinator.node.mirror.folders import drop_live, whole_slots
from cw_snapshot.coordinator.node.same_step.hooks import HookedRank, ask_hook, find_ranks
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.jobs.local import JobStore, tree_store
from cw_snapshot.coordinator.records.jobs.termination import stop
from cw_snapshot.coordinator.recovery.same_step import ReplayBrokenError, SameStepRecovery, SameStepReport
from cw_snapshot.snapshot.kernel import tree as trees

if TYPE_CHECKING:
    from cw_snapshot.same_step.answers import RankChecksumReport

_STEP_LIMIT = timedelta(minutes=10)
_COPY_LIMIT = timedelta(minutes=5)
"""How long to wait for the mirror's copies. It is shorter than the time for which the ranks stand still."""
_POLL_SECONDS = 0.1
_MOST_REPORT_BYTES = 64 << 20


@dataclass(slots=True)
class DrilledReplay(SameStepReport):
    """The field `same_step` of a drill's report."""

    compared_tensors: int = 0
    """How many tensors of all ranks equal the undisturbed copy's. 0 with the hook of an older release."""


def check_replay(
    job: ClusterJob, cluster: Cluster, state_dirs: Sequence[Path], restore: Callable[[], object]
) -> SameStepReport:
    """Run the check. If it fails, the report has no `skipped_steps`, and its `reason` says why.

    :param state_dirs: the state directory of each tree's node.
    :param restore: restores the drill's snapshot again, on the same nodes.
    """
    stores = [tree_store(folder, tree) for tree, folder in enumerate(state_dirs)]
    with ExitStack() as files:
        # A slot is a file in which the mirror stores one rank's state. It is whole once it is fully written.
        mirrored = any(whole_slots(state_dir, job.id) for state_dir in state_dirs)
        undisturbed_files = _ask_for_checksums(job.id, stores, files, hold=True, at_version=mirrored)
        if not _await_checksums(job.id, stores, undisturbed_files):
            return DrilledReplay(reason="the job has made no further step")
        if mirrored and not _await_copies(job.id, state_dirs, undisturbed_files):
            return DrilledReplay(reason="the mirror has not copied the last step's state to other nodes")

        # Lose the last tree, and rescue the training state from the others.
        stop(stores[-1], job.id, timedelta())
        drop_live(state_dirs[-1], job.id)  # a node's memory dies with it
        recovery = SameStepRecovery(job.id, cluster, job.nodes)
        # The calls of `recovery` below write their results into this report.
        report = DrilledReplay()
        recovery.report = report
        recovery.rescue([(node, tree) for tree, node in enumerate(job.nodes[:-1])], job.restored_from)
        recovery.begin_copy(job.nodes)
        if report.reason:  # the recovery has already given up the replay
            return report

        for store in stores[:-1]:
            stop(store, job.id, timedelta())
        restore()
        replayed_files = _ask_for_checksums(job.id, stores, files, hold=False)
        # Tell the restored ranks which steps to skip, and wait until the recovery has verified the replay.
        recovery.hand_over(job)
        try:
            recovery.await_proof(job, lambda: False)
        except ReplayBrokenError as error:
            return DrilledReplay(reason=str(error))
        if not report.skipped_steps:  # a rollback, so there is no replay to compare
            return report

        for rank, file in undisturbed_files.items():
            expected = _read_checksums(file)
            difference = first_difference(expected, _read_checksums(replayed_files.get(rank)))
            if difference:
                reasons = [f"on rank {rank}, {difference}", report.reason]
                return DrilledReplay(reason="; ".join(filter(None, reasons)))
            assert expected is not None
            report.compared_tensors += len(expected["state"]) + len(expected["kept"])
        return report


def first_difference(expected: RankChecksumReport | None, actual: RankChecksumReport | None) -> str:
    """Say how a replay's checksums differ from the undisturbed copy's, or return ""."""
    if not (expected and actual) or actual["step"] != expected["step"]:
        return "the replay could not be compared with an undisturbed copy"
    for part in ("state", "kept"):
        expected_entries = expected[part]
        actual_entries = actual[part]
        if expected_entries != actual_entries:
            differing_names = [name for name, _checksum in _unmatched(expected_entries, actual_entries)]
            name = str(differing_names[0])[:200] if differing_names else "the order of the tensors"
            return (
                f"{name} differs between the replay and an undisturbed copy of the job after step "
                f"{expected['step']}"
            )
    return ""


def _unmatched(first: Sequence[Any], second: Sequence[Any]) -> list[Any]:
    """Return the entries that only one of two lists has."""
    return [entry for entry in (*first, *second) if entry not in first or entry not in second]


def _ranks(job: str, stores: Sequence[JobStore]) -> list[HookedRank]:
    ranks = []
    for store in stores:
        with suppress(trees.TreeGoneError):
            tree = trees.find(store.find(job).record.root_pid)
            hooked_ranks, _ = find_ranks(member.pid for member in tree.living)
            ranks += hooked_ranks
    return ranks


def _ask_for_checksums(
    job: str, stores: Sequence[JobStore], files: ExitStack, *, hold: bool, at_version: bool = False
) -> dict[int, IO[bytes]]:
    """Ask each rank's hook for its checksums, and return the file into which each rank will write them.

    The result is empty if the hooks can't give checksums. There is then nothing to wait for or to compare.

    :param files: closes the returned files when it ends.
    :param hold: if true, the ranks write after the first step at which all have the request, and then stand
        still. If false, they write after the last step that a replay skips, and run on.
    :param at_version: stand still only after a step whose state the mirror copies. Such a copy is a version.
    """
    ranks = _ranks(job, stores)
    request_number = secrets.randbits(48) + 1
    # Only the hook of an older release lacks the field `mirrors`, and it does not know this request.
    has_old_hook = any(hooked.mirrors is None for hooked in ranks)
    has_disabled_hook = any(hooked.obstacle for hooked in ranks)
    if has_old_hook or has_disabled_hook:
        return {}
    checksum_files: dict[int, IO[bytes]] = {}
    options: dict[str, Any] = {"at_version": True} if at_version else {}  # older hooks would refuse it
    for hooked in ranks:
        checksum_files[hooked.rank] = files.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        ask_hook(
            hooked.pid, "compare", [checksum_files[hooked.rank]], number=request_number, hold=hold, **options
        )
    return checksum_files


def _await_checksums(job: str, stores: Sequence[JobStore], files: dict[int, IO[bytes]]) -> bool:
    """Wait until every rank has written its checksums. Return False on a timeout, or if a tree has ended."""
    deadline = time.monotonic() + _STEP_LIMIT.total_seconds()
    while not all(map(_read_checksums, files.values())):
        raise_if_interrupted()
        if time.monotonic() > deadline or not all(store.find(job).runs for store in stores):
            return False
        time.sleep(_POLL_SECONDS)
    return True


def _await_copies(job: str, state_dirs: Sequence[Path], files: dict[int, IO[bytes]]) -> bool:
    """Wait until two nodes have the state at which each rank stands still. Return False on a timeout."""
    reports = {rank: _read_checksums(file) for rank, file in files.items()}
    versions = [(rank, report["step"]) for rank, report in reports.items() if report]
    deadline = time.monotonic() + _COPY_LIMIT.total_seconds()
    while time.monotonic() < deadline:
        # A slot's stamp says whose state it holds. Its first two fields are the rank and the step.
        copies = Counter(slot.stamp[:2] for folder in state_dirs for slot in whole_slots(folder, job))
        if all(copies[version] > 1 for version in versions):
            return True
        raise_if_interrupted()
        time.sleep(_POLL_SECONDS)
    return False


def _read_checksums(file: IO[bytes] | None) -> RankChecksumReport | None:
    """Return a rank's document of checksums; None if it is missing, half written or malformed."""
    if file is not None:
        size = min(os.fstat(file.fileno()).st_size, _MOST_REPORT_BYTES)
        with suppress(ValueError, TypeError, KeyError, RecursionError):
            document = json.loads(os.pread(file.fileno(), size, 0))
            parts = {
                part: [(name, checksum) for name, checksum in document[part]] for part in ("state", "kept")
            }
            return {"step": int(document["step"]), "state": parts["state"], "kept": parts["kept"]}
    return None
