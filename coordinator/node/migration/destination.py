"""The destination's part of a move, until YIELD."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from cw_snapshot.coordinator.node.lease_guard_start import LeaseGuardProcess
from cw_snapshot.coordinator.node.migration.participant import MigrationParticipant, PhaseHandlers
from cw_snapshot.coordinator.node.operations.refusals import MigrationRefusedError
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs
from cw_snapshot.coordinator.protocol.page_stream import PageStreamReceiver
from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.coordinator.records.jobs.decision_log import FOOTPRINT_FILE
from cw_snapshot.coordinator.records.jobs.local import JobRecord, discard_incarnation, new_record
from cw_snapshot.coordinator.slurm_allocation import step_daemon
from cw_snapshot.coordinator.state import make_private_dir, write_json
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.findings import refusals
from cw_snapshot.snapshot.migration.requirements import check_target
from cw_snapshot.snapshot.migration.target import MigrationTarget
from cw_snapshot.snapshot.network.addresses import AddressMap
from cw_snapshot.snapshot.network.routes import TreeRoutes
from cw_snapshot.snapshot.network.translation import old_addresses


class DestinationParticipant(MigrationParticipant):
    """The tree keeps its number, its incarnation and the path of its log."""

    _tree: MigrationTarget | None = None
    _link: PageStreamReceiver | None = None
    _own: Path | None = None
    """The folder for the new cw-init's status."""
    _saved: JobRecord | None = None

    def _handlers(self) -> PhaseHandlers:
        return {
            Phase.PLAN: lambda: self._place.store.refuse_if_running(self._order.job),
            Phase.AHEAD: self._pre_copy,
            Phase.OPEN: self._open,
            Phase.REBUILD: self._rebuild,
            Phase.YIELD: lambda: self._footprint.unlink(missing_ok=True),  # the promise has it now
        }

    @property
    def _target(self) -> MigrationTarget:
        assert self._tree is not None, "AHEAD comes first"
        return self._tree

    @property
    def _footprint(self) -> Path:
        return self._place.store.folder(self._order.job) / FOOTPRINT_FILE

    def _pre_copy(self) -> None:
        order, new = self._order, self._order.addresses
        assert new is not None
        addresses = AddressMap(new.own, new.peers, new.endpoints)
        self._findings += check_target(self._heard["outline"], addresses, find_criu())
        if bad := refusals(self._findings):
            raise MigrationRefusedError(bad)
        if order.plan_only:
            self._link = PageStreamReceiver(order.link_host, lambda _: None, lambda _: None)
        else:
            self._part = self._tree = self._new_target(addresses)
            self._link = PageStreamReceiver(order.link_host, self._tree.receive, self._tree.fail)
        old_addresses.exempt_port(self._heard["port"])
        self._link.connect(self._heard["port"], order.link_key, deadlines.DIAL)
        if self._tree is not None:
            self._tree.pre_copy()

    def _new_target(self, addresses: AddressMap) -> MigrationTarget:
        record = self._heard["record"]
        _, self._own = self._place.store.next_incarnation(self._order.job, record["incarnation"])
        make_private_dir(Path(record["log"]).parent)
        size = DeadlineInputs(self._heard["processes"], 0, len(self._heard["outline"]["sockets"]))
        return MigrationTarget(
            criu=find_criu(),
            name=self._place.name,
            log=Path(record["log"]),
            status=self._own / "status.json",
            limits=deadlines.restore_limits(size),
            guard_log=self._place.guard_log,
            log_level=self._settings.criu_log_level,
            addresses=addresses,
            until=step_daemon(),
            user=record["user"],
            trust=self._order.trust,
            number=self._order.tree,
        )

    def _open(self) -> None:
        self._target.open()
        self._register()

    def _rebuild(self) -> None:
        self._target.rebuild(lambda made: write_json(self._footprint, made.to_json(), durable=False))
        self._target.reset(self._heard["routes"].get("outside", ()))
        self._register()

    def _register(self) -> None:
        """Record the tree's cw-init, so that `stop` and `restore` find it, unless that is done."""
        order, launched, old = self._order, self._target.launched, self._heard["record"]
        assert launched is not None and self._own is not None
        if self._saved is not None and self._saved.init == launched.init:
            return
        kept = {
            key: old[key] for key in ("root", "command", "folder", "log", "user", "labels", "restored_from")
        }
        record = new_record(order.job, old["incarnation"], launched, status=self._own / "status.json", **kept)
        self._saved = replace(record, started=old["started"], owner=old.get("owner", ""))
        self._place.store.save(self._saved)
        self._routes = TreeRoutes(order.job, order.tree, launched.init)
        self._routes.prepare()
        if self._heard.get("lease"):
            told = {"node": "an unnamed node", **self._heard}  # older commands don't say
            LeaseGuardProcess(told, self._place.store, order.tree, launched.init, Path(old["log"])).confirm()

    def _fail_waits(self, error: Exception) -> None:
        for waiting in (self._tree, self._link):
            if waiting is not None:
                waiting.fail(error)

    def _summary(self) -> Facts:
        return {**self._target.stats, "notes": list(map(str, self._target.notes))}

    def undo(self, error: BaseException | None = None) -> None:
        if self._tree is not None:
            self._place.keep_log(self._tree.log, error)
        super().undo(error)
        if self._tree is not None:
            self._footprint.unlink(missing_ok=True)
        if self._saved is not None:
            self._place.store.forget(self._order.job)
        if self._own is not None:
            discard_incarnation(self._own)
