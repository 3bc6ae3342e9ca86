"""The destination's part of a migration, until it is prepared to commit (docs/internals/migration.md).

    PLAN     refuses if the tree already runs here
    AHEAD    checks that the tree fits this node, connects to the source, and receives the pre-copy
    OPEN     records the tree on this node
    REBUILD  in the pause, criu restores the tree, which stays stopped
    YIELD    the base class writes the *prepared record*, with all that a commit or an abort needs

The base class (`participant.py`) runs the later phases. It also sets these attributes from the coordinator's
messages: `_source`, the source's description of the tree, whose `outline` is what the tree needs of a node;
`_rerouting`; and `_container`, in which `alone` means a job of one container.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, cast

from cw_snapshot.coordinator.dataplane.page_stream import PagePath, PageStreamReceiver
from cw_snapshot.coordinator.host.slurm_allocation import step_daemon
from cw_snapshot.coordinator.node.lease_guard_start import LeaseGuardProcess
from cw_snapshot.coordinator.node.phases.migration.arrival_container import ArrivalContainer
from cw_snapshot.coordinator.node.phases.migration.participant import MigrationParticipant, PhaseHandlers
from cw_snapshot.coordinator.node.phases.refusals import MigrationRefusedError
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs
from cw_snapshot.coordinator.protocol.messages.migration import MigrationCompleteResult
from cw_snapshot.coordinator.protocol.messages.phase_keys import JsonObject
from cw_snapshot.coordinator.protocol.migration_outcome import MigrationOutcome
from cw_snapshot.coordinator.records.directory import make_private_dir, write_json
from cw_snapshot.coordinator.records.jobs.local import JobRecord, discard_incarnation, new_record
from cw_snapshot.coordinator.records.jobs.migration_files import FOOTPRINT_FILE
from cw_snapshot.coordinator.records.jobs.standbys import builds_registry, container_log, mark_arriving
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.findings import refusals
from cw_snapshot.snapshot.migration import container_requirements
from cw_snapshot.snapshot.migration.requirements import check_target
from cw_snapshot.snapshot.migration.target import MigrationTarget
from cw_snapshot.snapshot.network.addresses import AddressMap
from cw_snapshot.snapshot.network.routes import TreeRoutes
from cw_snapshot.snapshot.network.translation import first_addresses, old_addresses
from cw_snapshot.snapshot.preflight.prediction.calibration import cores

if TYPE_CHECKING:
    from cw_snapshot.snapshot.migration.requirement_types import TreeRequirements


class DestinationParticipant(MigrationParticipant):
    """Rebuilds a migrating tree on this node. The tree keeps its number, its incarnation and the path of its
    log.
    """

    _tree: MigrationTarget | None = None
    _stream: PageStreamReceiver | None = None
    _incarnation_folder: Path | None = None
    """The incarnation's folder in this node's state directory, where the rebuilt tree's cw-init writes
    status.json.
    """
    _saved_record: JobRecord | None = None
    _arrival: ArrivalContainer | None = None
    """The container that receives the tree; None outside containers."""
    _log: Path

    def _handlers(self) -> PhaseHandlers:
        return {
            Phase.PLAN: lambda: self._context.store.refuse_if_running(self._request.job),
            Phase.AHEAD: self._pre_copy,
            Phase.OPEN: self._open,
            Phase.REBUILD: self._rebuild,
            Phase.YIELD: self._hand_over,
        }

    def _hand_over(self) -> None:
        # The prepared record now lists what the rebuild has created.
        self._footprint_file.unlink(missing_ok=True)
        self._prepared.release_gpus = self._target.gpus.release
        if self._arrival:
            self._arrival.require_waiting()

    @property
    def _target(self) -> MigrationTarget:
        assert self._tree is not None, "AHEAD comes first"
        return self._tree

    @property
    def _footprint_file(self) -> Path:
        """The file that lists what the rebuild has created, so that it can be removed if we die."""
        return self._context.store.folder(self._request.job) / FOOTPRINT_FILE

    def _pre_copy(self) -> JsonObject:
        request = self._request
        new_addresses = self._request.addresses
        assert new_addresses is not None
        addresses = AddressMap(new_addresses.own, new_addresses.peers, new_addresses.endpoints)
        self._find_place_and_check(addresses)
        refused_findings = refusals(self._findings)
        if refused_findings:
            raise MigrationRefusedError(refused_findings)
        if request.plan_only:
            # A plan only measures the link, and discards what arrives.
            self._stream = PageStreamReceiver(request.link_host, lambda _: None, lambda _: None)
        else:
            self._tree = self._new_target(addresses)
            self._guarded_tree = self._tree  # from now on, the base class aborts or ends that tree
            self._stream = PageStreamReceiver(request.link_host, self._tree.receive, self._tree.fail)

        port = self._source["port"]
        more_paths = self._more_paths()
        for source_port in {port, *(path.port for path in more_paths)}:
            old_addresses.exempt_port(source_port)
        common_cores = min(cores(), self._source["cores"])
        self._stream.connect(port, request.link_key, deadlines.DIAL, more_paths, common_cores)

        if self._tree is not None:
            self._tree.gpus.prepare(self._source["gpu_processes"])
            self._tree.pre_copy()
            if request.gpu:  # the pause begins before OPEN
                self._tree.open()
        return {"notes": self._stream.notes}

    def _more_paths(self) -> list[PagePath]:
        """Return the further addresses at which the source serves pages, each with our address to use."""
        ports = self._source["ports"]
        return [
            PagePath(source_host, ports[source_host], own_host, deadlines.DIAL / 4)
            for source_host, own_host in self._source["paths"].items()
            if source_host in ports
        ]

    def _find_place_and_check(self, addresses: AddressMap) -> None:
        """Add findings about whether the tree fits here. For a tree in a container, also set `_arrival`."""
        request = self._request
        required = cast("TreeRequirements", self._source["outline"])
        ignored = self._settings.ignore_cpu_flags
        if "container" not in required:
            self._findings += check_target(required, addresses, find_criu(), ignored_flags=ignored)
            return
        if self._container.get("alone"):
            self._use_own_store()
        owner = self._source["record"].get("owner", "")
        standby_key = self._container.get("standby", "")
        self._arrival = ArrivalContainer(self._settings.state_dir, request.job, owner, standby_key, required)
        target = self._arrival.target
        self._findings += container_requirements.check(required, target, trust=request.trust)
        if not refusals(self._findings):  # a wrong image or volume explains the files that differ
            with target.network():
                self._findings += check_target(required, addresses, find_criu(), target.root, ignored)

    def _new_target(self, addresses: AddressMap) -> MigrationTarget:
        """Create the folders of the incarnation and of its log, and return what rebuilds the tree."""
        record = self._source["record"]
        _, self._incarnation_folder = self._store.next_incarnation(self._request.job, record["incarnation"])
        self._log = container_log(self._incarnation_folder) if self._arrival else Path(record["log"])
        if self._arrival:
            mark_arriving(self._incarnation_folder, self._container["incarnation"])
        make_private_dir(self._log.parent)
        size = DeadlineInputs(
            processes=self._source["processes"],
            private_bytes=0,
            connections=len(self._source["outline"]["sockets"]),
        )
        return MigrationTarget(
            criu=find_criu(),
            name=self._context.name,
            log=self._log,
            status=self._incarnation_folder / "status.json",
            limits=deadlines.restore_limits(size),
            guard_log=self._context.guard_log,
            log_level=self._settings.criu_log_level,
            addresses=addresses,
            until=None if self._arrival else step_daemon(),
            container=self._arrival.target if self._arrival else None,
            builds=builds_registry(self._settings.state_dir),
            user=record["user"],
            trust=self._request.trust,
            number=self._request.tree,
            pre_copies=not self._request.gpu,
        )

    def _open(self) -> None:
        if self._arrival:
            self._arrival.require_alive()  # the job is not paused yet
        self._target.open()
        if self._target.launched is not None:  # without a pre-copy, only REBUILD makes the tree
            self._register()

    def _rebuild(self) -> None:
        assert self._rerouting is not None
        try:
            self._target.rebuild(
                lambda footprint: write_json(self._footprint_file, footprint.to_json(), durable=False)
            )
        except (CwError, OSError) as error:
            # A container that has hit a limit or has ended explains the failure better than the error does.
            if self._arrival:
                cause = self._arrival.limits.failure_cause()
                if cause:
                    raise cause from error
                self._arrival.require_alive()
            raise
        self._target.reset(self._rerouting["routes"].get("outside", ()))
        self._register()

    def _register(self) -> None:
        """Write this node's record of the arriving tree, with the pid of its cw-init, so that `stop` and
        `restore` find the tree. Also start its lease guard if it has a lease. Does nothing if already done.
        """
        request = self._request
        launched = self._target.launched
        source_record = self._source["record"]
        assert launched is not None and self._incarnation_folder is not None
        if self._saved_record is not None and self._saved_record.init == launched.init:
            return
        record = new_record(
            request.job,
            source_record["incarnation"],
            launched,
            root=source_record["root"],
            command=source_record["command"],
            folder=source_record["folder"],
            log=self._log,
            status=self._incarnation_folder / "status.json",
            user=source_record["user"],
            labels=source_record["labels"],
            restored_from=source_record["restored_from"],
        )
        record = replace(record, started=source_record["started"], owner=source_record.get("owner", ""))
        record = replace(
            record, set_aside=source_record.get("set_aside", []), ranks=source_record.get("ranks")
        )
        self._saved_record = record
        if self._arrival:
            assert request.addresses is not None
            first = first_addresses.after_moves(
                source_record.get("first_addresses", {}), [request.addresses.own]
            )
            self._saved_record = self._arrival.record(
                replace(record, first_addresses=first), self._former_addresses()
            )
        self._store.save(self._saved_record)
        self._routes = TreeRoutes(request.job, request.tree, launched.init)
        self._routes.prepare()
        lease = self._source["lease"]
        if lease:
            node = self._source["node"]
            LeaseGuardProcess(
                lease, node, self._context.store, request.tree, launched.init, Path(source_record["log"])
            ).confirm()

    def _former_addresses(self) -> dict[str, str]:
        """Return where the earlier addresses of a job of one container lead, for the restore of its next
        snapshot. The record of a job of several containers has that itself.
        """
        has_own_network = self._arrival and self._arrival.target.container.own_network
        if not (self._container.get("alone") and has_own_network):
            return {}
        assert self._request.addresses is not None
        moves = self._request.addresses.own
        earlier_moves = self._source["record"].get("former_addresses", {})
        # What has led to the source now leads here. An address that the job has got back is no former one.
        all_moves = {old: moves.get(new, new) for old, new in earlier_moves.items()}
        all_moves.update(moves)
        return {old: new for old, new in all_moves.items() if old not in moves.values()}

    def _end(self) -> None:
        aborted_after_preparing = (
            self._guard_dismissed
            and self._decisions.outcome(self._request.operation) is MigrationOutcome.ENDED
        )
        if aborted_after_preparing:
            self._target.undo_container_files()
        super()._end()

    def _fail_waits(self, error: Exception) -> None:
        for waiting in (self._tree, self._stream):
            if waiting is not None:
                waiting.fail(error)

    def _summary(self) -> MigrationCompleteResult:
        stats = self._target.stats
        return {
            "adopted_bytes": stats["adopted_bytes"],
            "poured_bytes": stats["poured_bytes"],
            "to_gpus_seconds": round(self._target.gpus.restore_seconds, 6),
            "notes": list(map(str, self._target.notes)),
        }

    def undo(self, error: BaseException | None = None) -> None:
        if self._tree is not None:
            self._context.keep_log(self._tree.log, error)
        super().undo(error)
        if self._tree is not None:
            self._footprint_file.unlink(missing_ok=True)
        if self._saved_record is not None:
            self._store.forget(self._request.job)
        if self._arrival is not None:
            self._arrival.end_if_unfit(error)
            if self._incarnation_folder is not None:
                self._log.unlink(missing_ok=True)
        if self._incarnation_folder is not None:
            discard_incarnation(self._incarnation_folder)
