"""The restore of one tree, phase by phase (docs/internals/take-and-restore.md).

PLAN checks that the tree fits this node. FETCH writes criu's images and the job's files. In SKELETON criu
rebuilds the processes and holds them, PAGES fills their memory, GO resumes them, and COMPLETE detaches them.

In the request, `into` is the waiting process of the container to restore into, or None outside containers.
`addresses` is None if this tree is the whole job and keeps its addresses.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from cw_snapshot.coordinator.dataplane.manifests import open_tree
from cw_snapshot.coordinator.host import caller_context, runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.slurm_allocation import allocation_end, step_daemon, with_allocation_labels
from cw_snapshot.coordinator.node.gpu import choice
from cw_snapshot.coordinator.node.jobs import start_checks
from cw_snapshot.coordinator.node.jobs.watcher_start import start_watcher
from cw_snapshot.coordinator.node.lease_guard_start import LeaseGuardProcess
from cw_snapshot.coordinator.node.phases.cleanup import recover_dead_operations
from cw_snapshot.coordinator.node.phases.container_limits import ContainerLimits
from cw_snapshot.coordinator.node.phases.file_scope import restart_setting
from cw_snapshot.coordinator.node.phases.participant import OperationContext, Participant
from cw_snapshot.coordinator.node.phases.restoring import new_attempt
from cw_snapshot.coordinator.node.phases.restoring.addresses import (
    check_translation,
    network_of,
    translate_addresses,
)
from cw_snapshot.coordinator.node.phases.restoring.later_entries import LaterEntries
from cw_snapshot.coordinator.node.phases.restoring.streams import RestoreStreams, size_of
from cw_snapshot.coordinator.node.phases.restoring.touched_files import TouchedFiles
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages import restore as restore_messages
from cw_snapshot.coordinator.protocol.messages.phase_keys import JsonObject, PhaseHandler
from cw_snapshot.coordinator.protocol.messages.records import FindingJson
from cw_snapshot.coordinator.protocol.messages.restore import (
    FetchInput,
    PostSnapshotInput,
    RestoreCompleteResult,
    RestoreGoResult,
    RestorePagesResult,
    RestorePlanResult,
)
from cw_snapshot.coordinator.protocol.node_requests import NodeRestoreRequest
from cw_snapshot.coordinator.records.directory import make_private_dir
from cw_snapshot.coordinator.records.jobs import lost_work
from cw_snapshot.coordinator.records.jobs.cluster_record import first_start_of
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
from cw_snapshot.snapshot.files.restore.decision_json import FileDecisionJson
from cw_snapshot.snapshot.files.restore.rules import FileAction, FileDecision
from cw_snapshot.snapshot.files.temporary.locations import environment_of
from cw_snapshot.snapshot.gpu.nccl.control import NcclFailedError, NcclRanks, describe_statuses
from cw_snapshot.snapshot.images.metadata.privileges import uids_of
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.network.addresses import AddressMap
from cw_snapshot.snapshot.network.tcp import resets
from cw_snapshot.snapshot.network.translation import first_addresses, old_addresses
from cw_snapshot.snapshot.process.attributes.inherited import DEFAULT_SETTINGS
from cw_snapshot.snapshot.restore.tree_restore import TreeRestore
from cw_snapshot.snapshot.restore.user_restore import restore_class_for
from cw_snapshot.snapshot.tree_metadata import as_tree_metadata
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


def _changes_to_report(decisions: list[FileDecision]) -> list[FileDecisionJson]:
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
        self._later = LaterEntries(request)
        self._touched = TouchedFiles(request.into, request.tree)
        self._start_without_us = new_attempt.start_without_us(request.into, self._record.get("labels", {}))
        self._nft_table = old_addresses.table_name(request.job)
        self.pause_limit = context.settings.pause_limit.total_seconds()

        # Sent by the coordinator between the phases.
        self._lease_input: FetchInput | None = None
        self._later_input: PostSnapshotInput = {"later_entries": ""}

        # Set in PLAN.
        self._tree_operation: TreeRestore | None = None
        self._reader: TreeReader | None = None
        self._streams: RestoreStreams | None = None
        self._incarnation_folder: Path | None = None
        self._log = Path()
        self._start_findings: list[FindingJson] = []

        # Set in SKELETON.
        self._lease_guard: LeaseGuardProcess | None = None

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
        caller = caller_context.current
        groups = (caller.gid, *caller.groups) if caller else ()
        inherited = None
        if caller:
            inherited = caller.inherited
        elif caller_context.identity:  # the caller's process is not known here
            inherited = DEFAULT_SETTINGS

        variables = environment_of(request.into.pid) if request.into else os.environ
        setting = restart_setting(self._settings, self._record["lost"], self._record["logs"], variables)
        restore_class = restore_class_for(
            caller_context.ordinary_uid(), as_tree_metadata(reader.metadata), groups
        )
        return restore_class(
            as_tree_metadata(reader.metadata),
            criu=find_criu(),
            name=self._context.name,
            limits=deadlines.restore_limits(size_of(reader)),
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
            setting=replace(
                setting,
                is_occupied=self._record["is_occupied"],
                replaces_servers=self._record["replaces_servers"],
            ),
        )

    def _planned_paths(self) -> tuple[Path, Path]:
        """Return the paths of the log and the status file for a dry run, which creates nothing."""
        folder = self._store.folder(self._request.job) / str(self._request.incarnation)
        return Path(self._record.get("log", os.devnull)), folder / "status.json"

    def _begin_incarnation(self) -> tuple[Path, Path]:
        """Create the new incarnation's folder. Return the paths of its log and its status file."""
        request = self._request
        recover_dead_operations()
        wait_for_remaining_processes(self._store, request.job)
        _, folder = self._store.next_incarnation(request.job, request.incarnation)
        log = (
            container_log(folder) if request.into else Path(self._record.get("log") or folder / "output.log")
        )
        self._incarnation_folder = folder
        return log, folder / "status.json"

    def _plan(self) -> RestorePlanResult:
        request = self._request
        repository = self._context.repository()
        reader = open_tree(repository, request.manifest)
        self._log, status = self._planned_paths() if request.plan_only else self._begin_incarnation()
        tree_restore = self._tree_restore(reader, status)
        self._tree_operation = tree_restore
        self._reader = reader

        self._streams = RestoreStreams(repository, reader, request.manifest, self._context)
        if not request.plan_only:
            self._streams.start()  # now, so that the downloads overlap with the checks below

        our_paths = [str(self._settings.state_dir), str(self._log.parent), self._settings.repository]
        later = self._later.put_back_and_find(tree_restore, list(filter(None, our_paths)))
        findings, decisions = tree_restore.plan(
            request.files, request.redirect_to, self._settings.ignore_cpu_flags
        )
        volumes = [finding for finding in findings if finding.code == UNUSED_VOLUME_CODE]
        findings = [finding for finding in findings if finding.code != UNUSED_VOLUME_CODE]
        findings += check_translation(request.addresses, request.into)
        self._start_findings = start_checks.of_restore(
            request, as_tree_metadata(reader.metadata), self._settings, volumes
        )
        if self._container_limits and not self._record["is_occupied"]:
            self._container_limits.check(reader.streams, as_tree_metadata(reader.metadata))
        reader.check()  # before a file of the job is changed
        return {
            "owner": tree_restore.owner,
            "uids": uids_of(as_tree_metadata(reader.metadata)),
            "findings": [finding.to_json() for finding in findings],
            "start_findings": self._start_findings,
            "files": _changes_to_report(decisions),
            "later": later,
            "changes": tree_restore.file_changes(),
        }

    def _fetch(self) -> None:
        tree_restore, _ = self._restoring
        assert self._streams is not None
        make_private_dir(self._log.parent)
        try:
            self._streams.write_files(tree_restore, self._request.snapshot)
        finally:
            self._later.note_rewinds(tree_restore)

    def _skeleton(self) -> None:
        tree_restore, reader = self._restoring
        tree_restore.skeleton()
        # Connections that lead out of the job are reset. In a cluster, only the coordinator knows which do.
        is_without_cluster = self._context.confer is None
        if is_without_cluster:
            external_by_tree = resets.external_connections([reader.metadata["sockets"]])
            tree_restore.reset(external_by_tree[0])
        else:
            tree_restore.reset(self._record["outside"])
        assert tree_restore.launched is not None
        if self._request.into:
            new_attempt.invite_steps(self._request.into, tree_restore.launched)
        if self._lease_input:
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
        assert self._streams is not None
        # Every tree has its sockets by now, so packets may flow again. Unlocking the network overlaps with
        # the pages, since nft mostly waits for the kernel.
        with runtime.thread_pool(1, "unlock") as thread:
            unlocked = thread.submit(tree_restore.unlock)
            result = self._streams.write_pages(tree_restore)
        unlocked.result()
        tree_restore.fill()
        if self._start_without_us:
            tree_restore.renew_time_budget(self._start_without_us)

        # The later checkpoints are set aside as late as possible, but before any tree runs.
        # The coordinator asks for that by sending `other_jobs`, whose folders must be left alone.
        moves = self._later.set_aside(self._later_input.get("other_jobs"))
        self._touched.tell([*tree_restore.notes, *moves], has_failed=False)
        if self._lease_guard:
            self._lease_guard.confirm()
        self.stopped_since = runtime.monotonic()  # time spent writing pages does not count
        return result

    def _go(self) -> RestoreGoResult:
        tree_restore, reader = self._restoring
        if self._request.addresses is not None:
            self._addresses_translated = True
            commands = (process.get("cmdline", []) for process in reader.metadata["processes"])
            translate_addresses(
                tree_restore, self._request.addresses, self._request.into, self._nft_table, commands
            )
        # Record first: from now on, every query for the job must find this tree, even in a restarted agent.
        self._save_record()
        log_begin = self._log.stat().st_size if self._log.is_file() else 0
        return {"pid": tree_restore.go(), "log_begin": log_begin}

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
        record = replace(
            record,
            set_aside=self._later.inodes_aside,
            first_started=first_start_of(self._record),
            ranks=self._record.get("ranks"),
        )
        if "gpu" in reader.metadata:
            record = replace(record, labels=choice.as_gpu_job(record.labels))
        into = self._request.into
        if into:
            # Of the waiting processes, only a standby has a `tether`: a descriptor that leads to cw-init.
            is_standby = into.tether >= 0
            moves = [self._request.addresses.own] if self._request.addresses else []
            record = replace(
                record,
                standby=process_key(into.pid, into.starttime) if is_standby else "",
                former_addresses=self._record["former_addresses"],
                first_addresses=first_addresses.after_moves(self._record.get("first_addresses", {}), moves),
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
        tree_restore.notes += self._later.commit()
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
        return {"notes": list(map(str, tree_restore.notes)), "log": record.log, "init": record.init}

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
        if self._streams is not None:
            self._streams.cancel()
        if self._tree_operation is not None:
            self._context.keep_log(self._tree_operation.log, error)
            if isinstance(error, CwError):
                error.evidence += [f"stays so: {note}" for note in self._tree_operation.notes]
            self._tree_operation.abort()
        notes = self._tree_operation.notes if self._tree_operation else []
        self._touched.tell([*notes, *self._later.undo()], has_failed=True)
        if self._addresses_translated:
            with dropping(procfs.ProcessGoneError), network_of(self._request.into):
                old_addresses.remove(self._nft_table)
        if self._saved_record is not None and self._previous_record is not None:
            self._store.save(self._previous_record)
        elif self._saved_record is not None:
            self._store.forget(self._request.job)
        if self._incarnation_folder is not None:
            discard_incarnation(self._incarnation_folder)
