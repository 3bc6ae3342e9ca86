"""The restore of one tree, phase by phase (docs/internals/take-and-restore.md).

PLAN checks that the tree fits this node. FETCH writes criu's images and the job's files. In SKELETON criu
rebuilds the processes and holds them, PAGES fills their memory, GO resumes them, and COMPLETE detaches them.

A snapshot stores a tree as named *streams*: files such as criu's images, which have a size, and the memory of
processes, whose size is None. A *family* is a group of forked processes that share pages.

*Later* entries are the files and folders that the job has made after the snapshot. PLAN reports them. If the
coordinator then says so, the job's own checkpoints among them are *set aside*: moved out of the job's sight.

In the request, `into` is the waiting process of the container to restore into, or None outside containers.
`addresses` is None if this tree is the whole job and keeps its addresses.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.dataplane.manifests import open_tree
from cw_snapshot.coordinator.dataplane.page_workers.parallel_restore import ParallelRestore
from cw_snapshot.coordinator.dataplane.prefetch_threads import prefetch_threads
from cw_snapshot.coordinator.dataplane.request_limits import restore_memory
from cw_snapshot.coordinator.host import caller_context, runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.slurm_allocation import allocation_end, step_daemon, with_allocation_labels
from cw_snapshot.coordinator.node.gpu import choice
from cw_snapshot.coordinator.node.jobs import start_checks
from cw_snapshot.coordinator.node.jobs.set_aside import working_folder
from cw_snapshot.coordinator.node.jobs.watcher_start import start_watcher
from cw_snapshot.coordinator.node.lease_guard_start import LeaseGuardProcess
from cw_snapshot.coordinator.node.phases.cleanup import recover_dead_operations
from cw_snapshot.coordinator.node.phases.container_limits import ContainerLimits
from cw_snapshot.coordinator.node.phases.participant import OperationContext, Participant
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs
from cw_snapshot.coordinator.protocol.messages import restore as restore_messages
from cw_snapshot.coordinator.protocol.messages.phase_keys import JsonObject, PhaseHandler
from cw_snapshot.coordinator.protocol.messages.restore import (
    FetchInput,
    PostSnapshotEntries,
    PostSnapshotInput,
    RestoreCompleteResult,
    RestoreGoResult,
    RestorePagesResult,
    RestorePlanResult,
)
from cw_snapshot.coordinator.protocol.node_requests import AddressTables, NodeRestoreRequest
from cw_snapshot.coordinator.records.directory import make_private_dir
from cw_snapshot.coordinator.records.jobs import lost_work
from cw_snapshot.coordinator.records.jobs.local import (
    JobNotFoundError,
    JobRecord,
    JobState,
    discard_incarnation,
    new_record,
)
from cw_snapshot.coordinator.records.jobs.standbys import builds_registry, container_log, process_key
from cw_snapshot.coordinator.records.jobs.termination import wait_for_remaining_processes
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.containers.mount_checks import UNUSED_VOLUME_CODE
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.files.later.restore import PostSnapshotFiles
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.restore.rules import FileAction, FileDecision
from cw_snapshot.snapshot.files.sink import FileSink
from cw_snapshot.snapshot.gpu.nccl.control import NcclFailedError, NcclRanks, describe_statuses
from cw_snapshot.snapshot.images.metadata.privileges import uids_of
from cw_snapshot.snapshot.kernel import cgroups, procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.memory.staging.family_staging import is_worth_staging
from cw_snapshot.snapshot.network import netns
from cw_snapshot.snapshot.network.addresses import AddressMap
from cw_snapshot.snapshot.network.tcp import resets
from cw_snapshot.snapshot.network.translation import old_addresses, remembered, reserved_ports
from cw_snapshot.snapshot.process.attributes.inherited import DEFAULT_SETTINGS
from cw_snapshot.snapshot.restore.tree_restore import TreeRestore
from cw_snapshot.snapshot.restore.user_restore import restore_class_for
from cw_snapshot.snapshot.tree_metadata import as_tree_metadata
from cw_snapshot.storage.pages import PAGE_SIZE
from cw_snapshot.storage.read.prefetch import Prefetcher
from cw_snapshot.storage.read.reader import TreeReader

_MOST_REPORTED = 64


class RestoredTreeEndedError(CwError):
    """The restored tree ended as soon as it ran.

    Fix: see the job's log.
    """

    code = "restored-tree-ended"
    exit_code = ExitCode.ABORTED


class NcclNotRestoredError(CwError):
    """The restored ranks could not recreate their NCCL communicators, and were removed.

    Fix: see each rank's reason, and the job's log. If ranks did not reach each other, check the network
    between these nodes. The snapshot is unchanged.
    """

    code = "nccl-not-restored"
    exit_code = ExitCode.ABORTED


def _staged_families(reader: TreeReader) -> dict[str, int]:
    """Return the sizes of the streams of shared pages that are written into criu's memory, by name."""
    return {
        name: stream.size
        for name, stream in reader.streams.items()
        if stream.size and is_worth_staging(name, stream.size)
    }


def _changes_to_report(decisions: list[FileDecision]) -> list[dict[str, Any]]:
    """Return all changes to open files, and the first `_MOST_REPORTED` to folders and closed files."""
    changes = [decision for decision in decisions if decision.act is not FileAction.USE]
    # Only a file that the job has open or mapped has an id in criu's images.
    to_open_files = [decision for decision in changes if decision.record.id]
    to_others = [decision for decision in changes if not decision.record.id]
    return [decision.to_json() for decision in to_open_files + to_others[:_MOST_REPORTED]]


class RestoreParticipant(Participant):
    """Restores one tree. Until the last phase, COMPLETE, the tree dies with this process."""

    def __init__(self, request: NodeRestoreRequest, context: OperationContext) -> None:
        self._request = request
        self._context = context
        self._store = context.store
        self._settings = context.settings
        self._record = request.record
        """The job's record at the time of the take, with what the coordinator has added for this restore."""
        self._container_limits = ContainerLimits(request.into.pid) if request.into else None
        self._nft_table = old_addresses.table_name(request.job)
        self.pause_limit = context.settings.pause_limit.total_seconds()

        # Sent by the coordinator between the phases.
        self._lease_input: FetchInput | None = None
        self._later_input: PostSnapshotInput = {"later_entries": ""}

        # Set in PLAN.
        self._tree_operation: TreeRestore | None = None
        self._reader: TreeReader | None = None
        self._parallel: ParallelRestore | None = None
        self._prefetcher: Prefetcher | None = None
        self._new_prefetcher: Callable[[list[str]], Prefetcher] | None = None
        """Starts a prefetcher for the named streams; None if this restore does not prefetch."""
        self._incarnation_folder: Path | None = None
        self._log = Path()
        self._later_files: PostSnapshotFiles | None = None
        self._start_findings: list[dict[str, Any]] = []

        # Set in SKELETON and PAGES.
        self._lease_guard: LeaseGuardProcess | None = None
        self._set_aside_notes: list[str] = []

        # Set in GO.
        self._addresses_translated = False
        self._saved_record: JobRecord | None = None
        self._previous_record: JobRecord | None = None
        """This node's record of the job's previous incarnation, which the restore has overwritten. It is
        written back if the restore is undone.
        """

    def receive_input(self, data: FetchInput | PostSnapshotInput) -> None:
        if "lease" in data:
            self._lease_input = data
        elif "later_entries" in data:
            self._later_input = data

    def run_phase(self, phase: Phase) -> JsonObject:
        if phase not in (Phase.GO, Phase.COMPLETE) and not self._request.plan_only:
            self._context.stage(phase.value)
        handlers: dict[Phase, PhaseHandler] = {
            **restore_messages.PLAN.run_by(self._plan),
            Phase.FETCH: self._fetch,
            Phase.SKELETON: self._skeleton,
            **restore_messages.PAGES.run_by(self._pages),
            **restore_messages.GO.run_by(self._go),
            **restore_messages.COMPLETE.run_by(self._complete),
        }
        try:
            return handlers[phase]() or {}
        except (CwError, OSError) as error:
            # A limit that the container has hit explains the failure better than the error does.
            cause = self._container_limits.failure_cause() if self._container_limits else None
            if cause:
                raise cause from error
            raise

    @property
    def _restoring(self) -> tuple[TreeRestore, TreeReader]:
        assert self._tree_operation is not None and self._reader is not None, "PLAN comes first"
        return self._tree_operation, self._reader

    def _tree_restore(self, reader: TreeReader, status: Path) -> TreeRestore:
        """Return the restore of the tree, with the rights of the user who has asked for it."""
        request = self._request
        addresses = request.addresses
        connections = sum(name.startswith("image/tcp-stream-") for name in reader.streams)
        file_bytes = sum(stream.size or 0 for stream in reader.streams.values())
        pages = sum(
            int(stream.extents["pages"].sum()) for stream in reader.streams.values() if stream.size is None
        )
        size = DeadlineInputs(len(reader.metadata["processes"]), pages * PAGE_SIZE, connections, file_bytes)

        caller = caller_context.current
        groups = (caller.gid, *caller.groups) if caller else ()
        inherited = None
        if caller:
            inherited = caller.inherited
        elif caller_context.identity:  # the caller's process is not known here
            inherited = DEFAULT_SETTINGS

        restore_class = restore_class_for(
            caller_context.ordinary_uid(), as_tree_metadata(reader.metadata), groups
        )
        return restore_class(
            as_tree_metadata(reader.metadata),
            criu=find_criu(),
            name=self._context.name,
            limits=deadlines.restore_limits(size),
            log=self._log,
            status=status,
            log_level=self._settings.criu_log_level,
            guard_log=self._context.guard_log,
            until=None if request.into else step_daemon(),
            into=request.into,
            builds=builds_registry(self._settings.state_dir),
            user=self._record.get("user"),
            trust=request.trust or start_checks.is_trusted_with_root(request, self._settings),
            number=request.tree,
            caller=caller.pid if caller else 0,
            inherited=inherited,
            addresses=AddressMap(addresses.own, addresses.peers, addresses.endpoints) if addresses else None,
        )

    def _plan(self) -> RestorePlanResult:
        request = self._request
        repository = self._context.repository()
        reader = open_tree(repository, request.manifest)
        if request.plan_only:
            log = Path(self._record.get("log", os.devnull))
            status = self._store.folder(request.job) / str(request.incarnation) / "status.json"
        else:
            recover_dead_operations()
            wait_for_remaining_processes(self._store, request.job)
            _, incarnation_folder = self._store.next_incarnation(request.job, request.incarnation)
            if request.into:
                log = container_log(incarnation_folder)
            else:
                log = Path(self._record.get("log") or incarnation_folder / "output.log")
            status = incarnation_folder / "status.json"
            self._incarnation_folder = incarnation_folder
        self._log = log
        tree_restore = self._tree_restore(reader, status)
        self._tree_operation = tree_restore
        self._reader = reader

        # The downloads start now, so that they overlap with the checks below.
        headroom = min(group.headroom for group in cgroups.memory_of([os.getpid()]))
        pages = sum(int(stream.extents["pages"].sum()) for stream in reader.streams.values())
        memory = restore_memory(self._settings, headroom, pages * PAGE_SIZE)
        self._parallel = ParallelRestore(
            repository, reader, request.manifest, self._settings, memory.downloads, self._context.open_caches
        )
        if not request.plan_only:
            threads = prefetch_threads(repository.backend, self._settings.threads)
            if threads:
                self._new_prefetcher = partial(reader.prefetch, threads=threads, memory=memory.prefetch)
            self._parallel.start_workers(
                name for name in reader.streams if name.startswith(("pages/", "gpu/"))
            )
            self._start_prefetch(list(_staged_families(reader)))

        later = self._put_back_and_find_later_entries()
        findings, decisions = tree_restore.plan(
            request.files, request.redirect_to, self._settings.ignore_cpu_flags
        )
        volumes = [finding for finding in findings if finding.code == UNUSED_VOLUME_CODE]
        findings = [finding for finding in findings if finding.code != UNUSED_VOLUME_CODE]
        self._start_findings = start_checks.of_restore(
            request, as_tree_metadata(reader.metadata), self._settings, volumes
        )
        if self._container_limits:
            self._container_limits.check(reader.streams, as_tree_metadata(reader.metadata))
        reader.check()  # before a file of the job is changed
        return {
            "owner": tree_restore.owner,
            "uids": uids_of(as_tree_metadata(reader.metadata)),
            "findings": [finding.to_json() for finding in findings],
            "start_findings": self._start_findings,
            "files": _changes_to_report(decisions),
            "later": later,
        }

    def _put_back_and_find_later_entries(self) -> PostSnapshotEntries:
        """Find what the job has made after the snapshot. First put back what earlier restores have set aside
        and this snapshot needs.
        """
        request = self._request
        tree_restore, _ = self._restoring
        # The period whose work this restore discards.
        lost_period = self._record.get("lost")
        if lost_period is None:  # an older coordinator
            return {"checkpoints": [], "others": [], "unfinished": []}
        job_folder = working_folder(request.into.pid) if request.into else self._record.get("folder", "")
        later = tree_restore.later_files(
            request.job, job_folder, self._record.get("command", ()), lost_period["since"]
        )
        self._later_files = later
        if not request.plan_only:
            tree_restore.notes += later.put_back()
        our_paths = [str(self._settings.state_dir), str(self._log.parent), self._settings.repository]
        later.search(lost_period["until"], list(filter(None, our_paths)), only_local=request.tree > 0)
        return {
            "checkpoints": [entry.path for entry in later.entries if entry.is_checkpoint][:_MOST_REPORTED],
            "others": [entry.path for entry in later.entries if not entry.is_checkpoint][:_MOST_REPORTED],
            "unfinished": later.unfinished[:_MOST_REPORTED],
        }

    def _start_prefetch(self, families: list[str]) -> None:
        """Start fetching and decompressing the pages that are written next, in background threads. This uses
        cores that would be idle while the restore checks files and criu rebuilds the skeleton.

        :param families: the streams to fetch; if empty, those of the processes' private pages.
        """
        assert self._parallel is not None
        if self._new_prefetcher:
            _, reader = self._restoring
            streams = reader.streams
            process_streams = [
                name for name in streams if name.startswith("pages/") and not self._parallel.is_large(name)
            ]
            self._prefetcher = self._new_prefetcher(families or process_streams)

    def _fetch(self) -> None:
        tree_restore, reader = self._restoring
        make_private_dir(self._log.parent)
        families = _staged_families(reader)
        sizes = {
            name: stream.size
            for name, stream in reader.streams.items()
            if stream.size is not None and name not in families
        }
        reader.restore_pages(tree_restore.image_sinks(sizes), threads=self._settings.threads)

        def write_stored(record: FileRecord, target: int) -> None:
            sink = FileSink(target, sizes[record.carried])
            try:
                reader.restore_pages({record.carried: sink}, threads=self._settings.threads)
            finally:
                sink.close()

        tree_restore.prepare(write_stored, self._request.snapshot)
        if families:
            with tree_restore.family_sinks(families) as sinks:
                reader.restore_pages(sinks, threads=self._settings.threads, prefetcher=self._prefetcher)
                self._start_prefetch(families=[])  # the private pages come next

    def _skeleton(self) -> None:
        tree_restore, reader = self._restoring
        tree_restore.skeleton()
        # Connections that lead out of the job are reset. In a cluster, only the coordinator knows which do.
        is_without_cluster = self._context.confer is None
        if is_without_cluster:
            external_by_tree = resets.external_connections([reader.metadata["sockets"]])
            tree_restore.reset(external_by_tree[0])
        else:
            tree_restore.reset(self._record.get("outside", ()))
        if self._lease_input:
            assert tree_restore.launched is not None
            self._lease_guard = LeaseGuardProcess(
                self._lease_input["lease"],
                self._lease_input["node"],
                self._store,
                self._request.tree,
                tree_restore.launched.init,
                self._log,
            )
        self.stopped_since = runtime.monotonic()

    def _pages(self) -> RestorePagesResult:
        tree_restore, _ = self._restoring
        assert self._parallel is not None
        written_bytes = 0

        def progress(done: int, total: int) -> None:
            nonlocal written_bytes
            written_bytes = total
            self._context.progress(done, total)

        # Every tree has its sockets by now, so packets may flow again. Unlocking the network overlaps with
        # the pages, since nft mostly waits for the kernel.
        with runtime.thread_pool(1, "unlock") as thread:
            unlocked = thread.submit(tree_restore.unlock)
            self._parallel.restore_pages(tree_restore.sinks(), progress, self._prefetcher)
        unlocked.result()
        tree_restore.fill()

        # The later checkpoints are set aside as late as possible, but before any tree runs.
        # The coordinator asks for that by sending `other_jobs`, whose folders must be left alone.
        if self._later_files and "other_jobs" in self._later_input:
            self._set_aside_notes = self._later_files.set_aside(self._later_input["other_jobs"])
        if self._lease_guard:
            self._lease_guard.confirm()
        self.stopped_since = runtime.monotonic()  # time spent writing pages does not count
        result: RestorePagesResult = {"poured_bytes": written_bytes}
        if self._context.source_bytes:
            workers_bytes = self._parallel.source_bytes
            result["source_bytes"] = {
                kind: own_bytes + workers_bytes[kind]
                for kind, own_bytes in self._context.source_bytes.items()
            }
        return result

    def _go(self) -> RestoreGoResult:
        tree_restore, _ = self._restoring
        if self._request.addresses is not None:
            self._addresses_translated = True
            with self._network():
                self._translate_addresses(self._request.addresses)
        # Record first: from now on, every query for the job must find this tree.
        self._save_record()
        log_begin = self._log.stat().st_size if self._log.is_file() else 0
        return {"pid": tree_restore.go(), "log_begin": log_begin}

    def _translate_addresses(self, addresses: AddressTables) -> None:
        """Lead the addresses that the job remembers to its present ones. Call it in the tree's network."""
        tree_restore, _ = self._restoring
        assert tree_restore.launched is not None
        local_addresses: set[str] = set()
        for interface_addresses in netns.addresses().values():
            local_addresses.update(interface_addresses)
        targets = remembered.usable_targets(addresses.former, set(addresses.peers.values()))
        entries = remembered.entries_for(targets, addresses.own, local_addresses)
        # The nftables table redirects all TCP, unless the addresses can be translated for this tree alone.
        all_tcp = True
        if entries:
            try:
                remembered.TreeAddresses(tree_restore.launched.init).update(entries)
                all_tcp = False
            except remembered.UnavailableError as error:
                tree_restore.notes.append(remembered.limits_note(error))
        old_addresses.reset(self._nft_table, targets, all_tcp=all_tcp)
        try:
            reserved_ports.reserve(self._nft_table, old_addresses.single_ports(targets), local_addresses)
        except reserved_ports.NotReservedError as error:
            tree_restore.notes.append(str(error))

    def _network(self) -> AbstractContextManager[None]:
        return netns.network_of(self._request.into.pid) if self._request.into else nullcontext()

    def _save_record(self) -> None:
        tree_restore, reader = self._restoring
        assert tree_restore.launched is not None and self._incarnation_folder is not None
        with dropping(JobNotFoundError):
            self._previous_record = self._store.find(self._request.job).record
        root_process = reader.metadata["processes"][0]
        record = new_record(
            self._request.job,
            self._request.incarnation,
            tree_restore.launched,
            root=reader.metadata["root"],
            command=self._record.get("command") or root_process.get("cmdline", []),
            folder=self._record.get("folder", ""),
            log=self._log,
            status=self._incarnation_folder / "status.json",
            user=self._record.get("user", ""),
            labels=self._record.get("labels"),
            restored_from=self._request.snapshot,
            owner=self._record.get("owner", ""),
            start_findings=self._start_findings,
        )
        if "gpu" in reader.metadata:
            record = replace(record, labels=choice.as_gpu_job(record.labels))
        into = self._request.into
        if into:
            # Of the waiting processes, only a standby has a `tether`: a descriptor that leads to cw-init.
            is_standby = into.tether >= 0
            record = replace(
                record,
                standby=process_key(into.pid, into.starttime) if is_standby else "",
                former_addresses=self._record["former_addresses"],
                ends=self._record["ends"],
            )
        elif self._request.addresses is None:  # in a cluster, the coordinator's record names the allocation
            record = replace(
                record,
                labels=with_allocation_labels(record.labels, os.environ),
                ends=allocation_end(os.environ),
            )
        self._store.save(record)
        self._saved_record = record
        if "lost" in self._record:
            lost_work.note(record, self._record["lost"]["seconds"], self._later_input["later_entries"])

    def _complete(self) -> RestoreCompleteResult:
        """Run the restore's last phase, after all trees of the job have resumed: detach this tree, so that it
        is no longer killed if the restoring process dies.
        """
        record = self._saved_record
        assert record is not None, "GO comes first"
        tree_restore, reader = self._restoring
        has_gpus = "gpu" in reader.metadata
        tree_restore.release()
        if has_gpus:
            self._nccl_up(record)
        # A whole job may end at once; a part of one must not. A container's exit status speaks for itself.
        is_part = self._request.addresses is not None and self._request.into is None
        if is_part and self._store.find(record.id).state is not JobState.RUNNING:
            raise RestoredTreeEndedError(evidence=[f"pid {record.init}", f"log {record.log}"])
        if self._later_files:
            self._later_files.moves.finish(job_runs=True)
            tree_restore.notes += self._set_aside_notes
        try:
            tree_restore.end()
        except OSError as error:  # no reason to kill a job that runs
            tree_restore.notes.append(
                f"work files are left, which `cw-snapshot doctor --fix` removes: {error}"
            )
        self.stopped_since = None
        output_is_logged = self._record.get("log") or tree_restore.uses_log or self._request.into
        if not output_is_logged:
            tree_restore.notes.append(
                "the job's output goes to the same place as before the snapshot, not to the job's log"
            )
        start_watcher(self._store, record, self._settings, gpu=has_gpus)
        return {"notes": tree_restore.notes, "log": record.log, "init": record.init}

    def _nccl_up(self, record: JobRecord) -> None:
        """Have the restored ranks recreate their NCCL communicators, at their new addresses."""
        with dropping(procfs.ProcessGoneError, trees.TreeGoneError):  # it may end at once
            ranks = NcclRanks(member.pid for member in trees.find(record.root_pid).living)
            addresses = self._request.addresses
            if addresses:
                try:
                    ranks.readdress(addresses.own, addresses.peers, addresses.endpoints)
                except NcclFailedError as error:
                    raise NcclNotRestoredError(
                        evidence=["pid {pid}: {why}".format(**error.fields)]
                    ) from error
            not_up = ranks.resume(deadlines.GPU)  # they keep the time limit of their take
            if any(status["state"] != "gone" for status in not_up):
                raise NcclNotRestoredError(evidence=describe_statuses(not_up))
            tree_restore, _ = self._restoring
            tree_restore.notes += [
                f"a rank has not confirmed that NCCL works again: {line}"
                for line in describe_statuses(not_up)
            ]

    def finish(self, *, durable: bool) -> None:
        """Do nothing: the restore's last phase, COMPLETE, has already cleaned up."""

    def undo(self, error: BaseException | None = None) -> None:
        """Kill the half-restored tree."""
        self.stopped_since = None
        if self._prefetcher is not None:
            self._prefetcher.cancel()
        if self._parallel is not None:
            self._parallel.close()
        if self._tree_operation is not None:
            self._context.keep_log(self._tree_operation.log, error)
            if isinstance(error, CwError):
                error.evidence += [f"stays so: {note}" for note in self._tree_operation.notes]
            self._tree_operation.abort()
        if self._later_files is not None:
            self._later_files.moves.finish(job_runs=False)
        if self._addresses_translated:
            with dropping(procfs.ProcessGoneError), self._network():
                old_addresses.remove(self._nft_table)
        if self._saved_record is not None and self._previous_record is not None:
            self._store.save(self._previous_record)
        elif self._saved_record is not None:
            self._store.forget(self._request.job)
        if self._incarnation_folder is not None:
            discard_incarnation(self._incarnation_folder)
