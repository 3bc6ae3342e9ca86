"""The restore of one tree, phase by phase."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator import caller_context
from cw_snapshot.coordinator.manifests import open_tree
from cw_snapshot.coordinator.node.jobs import start_checks
from cw_snapshot.coordinator.node.lease_guard_start import LeaseGuardProcess
from cw_snapshot.coordinator.node.operations.cleanup import recover_dead_operations
from cw_snapshot.coordinator.node.operations.container_limits import ContainerLimits
from cw_snapshot.coordinator.node.operations.participant import OperationContext, Participant
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs
from cw_snapshot.coordinator.protocol.node_requests import NodeRestoreRequest
from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.coordinator.records.jobs.local import (
    JobNotFoundError,
    JobRecord,
    JobState,
    discard_incarnation,
    new_record,
)
from cw_snapshot.coordinator.records.jobs.standbys import builds_registry, container_log, process_key
from cw_snapshot.coordinator.records.jobs.termination import wait_for_remaining_processes
from cw_snapshot.coordinator.slurm_allocation import allocation_end, step_daemon, with_allocation_labels
from cw_snapshot.coordinator.state import make_private_dir
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.containers.mount_checks import UNUSED_VOLUME_CODE
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.restore.rules import FileAction
from cw_snapshot.snapshot.files.sink import FileSink
from cw_snapshot.snapshot.kernel import cgroups, procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.memory.staging.family_staging import is_worth_staging
from cw_snapshot.snapshot.metadata.privileges import uids_of
from cw_snapshot.snapshot.network.addresses import AddressMap
from cw_snapshot.snapshot.network.nccl.control import NcclFailedError, NcclRanks, describe_statuses
from cw_snapshot.snapshot.network.netns import network_of
from cw_snapshot.snapshot.network.translation import old_addresses
from cw_snapshot.snapshot.restore.tree_restore import TreeRestore
from cw_snapshot.snapshot.restore.user_restore import restore_class_for
from cw_snapshot.snapshot.tcp import resets
from cw_snapshot.snapshot.tuning.inherited import DEFAULT_SETTINGS
from cw_snapshot.storage.read.prefetch import Prefetcher
from cw_snapshot.storage.read.reader import TreeReader

_MEMORY_PARTS = 4
"""Pages that are decoded early may use the available memory divided by this."""


class RestoredTreeEndedError(CwError):
    """The restored tree ended as soon as it ran.

    Fix: see its log.
    """

    code = "restored-tree-ended"
    exit_code = ExitCode.ABORTED


class NcclNotRestoredError(CwError):
    """The restored ranks could not recreate their NCCL communicators, and were removed.

    Fix: see the job's log, and check the network between these nodes. The snapshot is unchanged.
    """

    code = "nccl-not-restored"
    exit_code = ExitCode.ABORTED


class RestoreParticipant(Participant):
    """Until COMPLETE, the tree dies with this process."""

    def __init__(self, order: NodeRestoreRequest, place: OperationContext) -> None:
        self._order = order
        self._place = place
        self._store = place.store
        self._settings = place.settings
        self._record = order.record
        self._node: TreeRestore | None = None
        self._reader: TreeReader | None = None
        self._head_start: Prefetcher | None = None
        self._own: Path | None = None
        self._saved: JobRecord | None = None
        self._log = Path()
        self._table = old_addresses.table_name(order.job)
        self._translated = False
        self._heard: Facts = {}
        self._start_findings: list[dict[str, Any]] = []
        self._guarding: LeaseGuardProcess | None = None
        self._before: JobRecord | None = None
        """The record of the incarnation that was here before, once it has been replaced."""
        self._room = ContainerLimits(order.into.pid) if order.into else None
        self.pause_limit = place.settings.pause_limit.total_seconds()

    def receive_input(self, facts: Facts) -> None:
        self._heard |= facts

    def run_phase(self, phase: Phase) -> Facts:
        if phase not in (Phase.GO, Phase.COMPLETE) and not self._order.plan_only:
            self._place.stage(phase.value)
        work: dict[Phase, Callable[[], Facts]] = {
            Phase.PLAN: self._plan,
            Phase.FETCH: self._fetch,
            Phase.SKELETON: self._skeleton,
            Phase.PAGES: self._pages,
            Phase.GO: self._go,
            Phase.COMPLETE: self._complete,
        }
        try:
            return work[phase]()
        except (CwError, OSError) as error:
            if self._room and (cause := self._room.failure_cause()):
                raise cause from error
            raise

    @property
    def _restoring(self) -> tuple[TreeRestore, TreeReader]:
        assert self._node is not None and self._reader is not None, "PLAN comes first"
        return self._node, self._reader

    def _plan(self) -> Facts:
        order, new = self._order, self._order.addresses
        reader = open_tree(self._place.repository(), order.manifest)
        if order.plan_only:
            log = Path(self._record.get("log", os.devnull))
            status = self._store.folder(order.job) / str(order.incarnation) / "status.json"
        else:
            recover_dead_operations()
            wait_for_remaining_processes(self._store, order.job)
            _, own = self._store.next_incarnation(order.job, order.incarnation)
            log, status = Path(self._record.get("log") or own / "output.log"), own / "status.json"
            log = container_log(own) if order.into else log
            self._own = own
        self._log = log
        connections = sum(name.startswith("image/tcp-stream-") for name in reader.streams)
        around = caller_context.current
        groups = (around.gid, *around.groups) if around else ()
        node = restore_class_for(caller_context.ordinary_uid(), reader.metadata, groups)(
            reader.metadata,
            criu=find_criu(),
            name=self._place.name,
            limits=deadlines.restore_limits(
                DeadlineInputs(len(reader.metadata["processes"]), 0, connections)
            ),
            log=log,
            status=status,
            log_level=self._settings.criu_log_level,
            guard_log=self._place.guard_log,
            until=None if order.into else step_daemon(),
            into=order.into,
            builds=builds_registry(self._settings.state_dir),
            user=self._record.get("user"),
            trust=order.trust or start_checks.is_trusted_with_root(order, self._settings),
            number=order.tree,
            caller=around.pid if around else 0,
            inherited=around.inherited if around else DEFAULT_SETTINGS if caller_context.identity else None,
            addresses=AddressMap(new.own, new.peers, new.endpoints) if new else None,
        )
        self._node, self._reader = node, reader
        if not order.plan_only and self._settings.threads > 1:
            self._start_prefetch(reader)
        findings, decisions = node.plan(order.files, order.redirect_to)
        volumes = [one for one in findings if one.code == UNUSED_VOLUME_CODE]
        findings = [one for one in findings if one.code != UNUSED_VOLUME_CODE]
        self._start_findings = start_checks.of_restore(order, reader.metadata, self._settings, volumes)
        if self._room:
            self._room.check(reader.streams, reader.metadata)
        reader.check()  # before a file of the job is changed
        return {
            "owner": node.owner,
            "uids": uids_of(reader.metadata),
            "findings": [finding.to_json() for finding in findings],
            "start_findings": self._start_findings,
            "files": [d.to_json() for d in decisions if d.act is not FileAction.USE],
        }

    def _start_prefetch(self, reader: TreeReader) -> None:
        """Everything before PAGES mostly keeps one core busy; the others can decode meanwhile."""
        room = min(group.headroom for group in cgroups.memory_of([os.getpid()])) // _MEMORY_PARTS
        self._head_start = reader.prefetch(
            [name for name in reader.streams if name.startswith("pages/")],
            threads=self._settings.threads - 1,
            memory=min(room, self._settings.limit_memory or room),
        )

    def _fetch(self) -> Facts:
        node, reader = self._restoring
        make_private_dir(self._log.parent)
        sizes = {name: stream.size for name, stream in reader.streams.items() if stream.size is not None}
        families = {name: sizes.pop(name) for name in list(sizes) if is_worth_staging(name, sizes[name])}
        reader.restore_pages(node.image_sinks(sizes), threads=self._settings.threads)

        def pour(record: FileRecord, target: int) -> None:
            sink = FileSink(target, sizes[record.carried])
            try:
                reader.restore_pages({record.carried: sink}, threads=self._settings.threads)
            finally:
                sink.close()

        node.prepare(pour, self._order.snapshot)
        if families:
            alone = self._head_start.paused() if self._head_start else nullcontext()
            with node.family_sinks(families) as sinks, alone:
                reader.restore_pages(sinks, threads=self._settings.threads)
        return {}

    def _skeleton(self) -> Facts:
        node, reader = self._restoring
        node.skeleton()
        alone = self._place.confer is None
        node.reset(
            resets.external_connections([reader.metadata["sockets"]])[0]
            if alone
            else self._record.get("outside", ())
        )
        if "lease" in self._heard:
            assert node.launched is not None
            self._guarding = LeaseGuardProcess(
                self._heard, self._store, self._order.tree, node.launched.init, self._log
            )
        self.stopped_since = time.monotonic()
        return {}

    def _pages(self) -> Facts:
        node, reader = self._restoring
        node.unlock()  # every tree has its sockets
        poured = 0

        def progress(done: int, total: int) -> None:
            nonlocal poured
            poured = total
            self._place.progress(done, total)

        reader.restore_pages(
            node.sinks(), threads=self._settings.threads, progress=progress, head_start=self._head_start
        )
        node.fill()
        if self._guarding:
            self._guarding.confirm()
        self.stopped_since = time.monotonic()  # time spent pouring does not count
        sources = self._place.source_bytes
        return {"poured_bytes": poured, **({"source_bytes": dict(sources)} if sources else {})}

    def _go(self) -> Facts:
        node, _ = self._restoring
        if self._order.addresses is not None:
            self._translated = True
            with self._network():
                old_addresses.install(self._table, self._order.addresses.former)
        # Record first: from now on, every query for the job must find this tree.
        self._save_record()
        log_begin = self._log.stat().st_size if self._log.is_file() else 0
        return {"pid": node.go(), "log_begin": log_begin}

    def _network(self) -> AbstractContextManager[None]:
        return network_of(self._order.into.pid) if self._order.into else nullcontext()

    def _save_record(self) -> None:
        node, reader = self._restoring
        assert node.launched is not None and self._own is not None
        with suppress(JobNotFoundError):
            self._before = self._store.find(self._order.job).record
        first = reader.metadata["processes"][0]
        record = new_record(
            self._order.job,
            self._order.incarnation,
            node.launched,
            root=reader.metadata["root"],
            command=self._record.get("command") or first.get("cmdline", []),
            folder=self._record.get("folder", ""),
            log=self._log,
            status=self._own / "status.json",
            user=self._record.get("user", ""),
            labels=self._record.get("labels"),
            restored_from=self._order.snapshot,
            owner=self._record.get("owner", ""),
            start_findings=self._start_findings,
        )
        if into := self._order.into:
            record = replace(
                record,
                standby=process_key(into.pid, into.starttime) if into.tether >= 0 else "",
                former_addresses=self._record["former_addresses"],
                ends=self._record["ends"],
            )
        elif self._order.addresses is None:  # in a cluster, the lead's record names the allocation
            record = replace(
                record,
                labels=with_allocation_labels(record.labels, os.environ),
                ends=allocation_end(os.environ),
            )
        self._store.save(record)
        self._saved = record

    def _complete(self) -> Facts:
        """Every tree has resumed. From now on this one survives our death."""
        node, record = self._node, self._saved
        assert node is not None and record is not None, "GO comes first"
        node.release()
        if "gpu" in self._restoring[1].metadata:
            self._nccl_up(record)
        # A whole job may end at once; a part of one must not. A container's exit status speaks for itself.
        is_part = self._order.addresses is not None and self._order.into is None
        if is_part and self._store.find(record.id).state is not JobState.RUNNING:
            raise RestoredTreeEndedError(evidence=[f"pid {record.init}", f"log {record.log}"])
        try:
            node.end()
        except OSError as error:  # no reason to kill a job that runs
            node.notes.append(f"work files are left, which `cw-snapshot doctor --fix` removes: {error}")
        self.stopped_since = None
        if not (self._record.get("log") or node.uses_log or self._order.into):
            node.notes.append("the job's output goes where it went before, not to its log")
        return {"notes": node.notes, "log": record.log, "init": record.init}

    def _nccl_up(self, record: JobRecord) -> None:
        with suppress(procfs.ProcessGoneError, trees.TreeGoneError):  # it may end at once
            ranks = NcclRanks(member.pid for member in trees.find(record.root_pid).living)
            if new := self._order.addresses:
                try:
                    ranks.readdress(new.own, new.peers, new.endpoints)
                except NcclFailedError as error:
                    raise NcclNotRestoredError(
                        evidence=["pid {pid}: {why}".format(**error.fields)]
                    ) from error
            left = ranks.resume(deadlines.GPU)  # they keep the time limit of their take
            if any(status["state"] != "gone" for status in left):
                raise NcclNotRestoredError(evidence=describe_statuses(left))
            self._restoring[0].notes += [
                f"NCCL was not confirmed: {line}" for line in describe_statuses(left)
            ]

    def finish(self, *, durable: bool) -> None:
        """After the last phase there is nothing more to do."""

    def undo(self, error: BaseException | None = None) -> None:
        """Kill the half-restored tree."""
        self.stopped_since = None
        if self._head_start is not None:
            self._head_start.cancel()
        if self._node is not None:
            self._place.keep_log(self._node.log, error)
            if isinstance(error, CwError):
                error.evidence += [f"stays so: {note}" for note in self._node.notes]
            self._node.abort()
        if self._translated:
            with suppress(procfs.ProcessGoneError), self._network():
                old_addresses.remove(self._table)
        if self._saved is not None and self._before is not None:
            self._store.save(self._before)
        elif self._saved is not None:
            self._store.forget(self._order.job)
        if self._own is not None:
            discard_incarnation(self._own)
