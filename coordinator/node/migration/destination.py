"""The destination's part of a move, until YIELD."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from cw_snapshot.coordinator.node.lease_guard_start import Guarding
from cw_snapshot.coordinator.node.migration.participant import MoveWork, Steps
from cw_snapshot.coordinator.node.operations.refusals import MoveRefusedError
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.deadlines import JobSize
from cw_snapshot.coordinator.protocol.page_stream import PageReceiver
from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.coordinator.records.jobs.decision_log import FOOTPRINT
from cw_snapshot.coordinator.records.jobs.local import JobRecord, discard_incarnation, new_record
from cw_snapshot.coordinator.slurm_allocation import step_daemon
from cw_snapshot.coordinator.state import make_private, write_json
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.findings import refusals
from cw_snapshot.snapshot.migration import target
from cw_snapshot.snapshot.migration.target import Arrival
from cw_snapshot.snapshot.network.addresses import AddressMap
from cw_snapshot.snapshot.network.routes import Routes
from cw_snapshot.snapshot.network.translation import old_addresses


class DestinationWork(MoveWork):
    """The tree keeps its number, its incarnation and the path of its log."""

    _tree: Arrival | None = None
    _link: PageReceiver | None = None
    _own: Path | None = None
    """The folder for the new cw-init's status."""
    _saved: JobRecord | None = None

    def _steps(self) -> Steps:
        return {
            Phase.PLAN: lambda: self._place.store.refuse_if_running(self._order.job),
            Phase.AHEAD: self._ahead,
            Phase.OPEN: self._open,
            Phase.REBUILD: self._rebuild,
            Phase.YIELD: lambda: self._footprint.unlink(missing_ok=True),  # the promise has it now
        }

    @property
    def _arriving(self) -> Arrival:
        assert self._tree is not None, "AHEAD comes first"
        return self._tree

    @property
    def _footprint(self) -> Path:
        return self._place.store.folder(self._order.job) / FOOTPRINT

    def _ahead(self) -> None:
        order, new = self._order, self._order.addresses
        assert new is not None
        addresses = AddressMap(new.own, new.peers, new.endpoints)
        self._findings += target.check(self._heard["outline"], addresses, find_criu())
        if bad := refusals(self._findings):
            raise MoveRefusedError(bad)
        if order.plan_only:
            self._link = PageReceiver(order.link_host, lambda _: None, lambda _: None)
        else:
            self._part = self._tree = self._arrival(addresses)
            self._link = PageReceiver(order.link_host, self._tree.take_in, self._tree.fail)
        old_addresses.spare(self._heard["port"])
        self._link.dial(self._heard["port"], order.link_key, deadlines.DIAL)
        if self._tree is not None:
            self._tree.ahead()

    def _arrival(self, addresses: AddressMap) -> Arrival:
        record = self._heard["record"]
        _, self._own = self._place.store.next_incarnation(self._order.job, record["incarnation"])
        make_private(Path(record["log"]).parent)
        size = JobSize(self._heard["processes"], 0, len(self._heard["outline"]["sockets"]))
        return Arrival(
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
        self._arriving.open()
        self._register()

    def _rebuild(self) -> None:
        self._arriving.rebuild(lambda made: write_json(self._footprint, made.to_json(), durable=False))
        self._arriving.reset(self._heard["routes"].get("outside", ()))
        self._register()

    def _register(self) -> None:
        """Record the tree's cw-init, so that `stop` and `restore` find it, unless that is done."""
        order, launched, old = self._order, self._arriving.launched, self._heard["record"]
        assert launched is not None and self._own is not None
        if self._saved is not None and self._saved.init == launched.init:
            return
        kept = {
            key: old[key] for key in ("root", "command", "folder", "log", "user", "labels", "restored_from")
        }
        record = new_record(order.job, old["incarnation"], launched, status=self._own / "status.json", **kept)
        self._saved = replace(record, started=old["started"], owner=old.get("owner", ""))
        self._place.store.save(self._saved)
        self._routes = Routes(order.job, order.tree, launched.init)
        self._routes.prepare()
        if self._heard.get("lease"):
            told = {"node": "an unnamed node", **self._heard}  # older commands don't say
            Guarding(told, self._place.store, order.tree, launched.init, Path(old["log"])).confirm()

    def _break(self, error: Exception) -> None:
        for waiting in (self._tree, self._link):
            if waiting is not None:
                waiting.fail(error)

    def _summary(self) -> Facts:
        return {**self._arriving.stats, "notes": list(map(str, self._arriving.notes))}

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
