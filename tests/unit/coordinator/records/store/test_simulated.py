"""The simulation's cluster store keeps the contract of the real ones."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest

from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.store.etcd.holds import TERM_SECONDS
from cw_snapshot.coordinator.records.store.interface import HoldLostError, StoreConflictError
from tests.support.coordinator.contract import SharedStoreContract, StoreContract
from tests.support.simulation.scheduler import Machine, Process, scheduler
from tests.support.simulation.store import MemoryStore

KEY = "jobs/a.lock"


def become_another_process() -> Process:
    scheduler.process = Process(Machine("head", "127.77.1.1"), "test", 0, 0)
    return scheduler.process


def let_a_term_pass(store: MemoryStore) -> None:
    scheduler.now += TERM_SECONDS + 1
    store.expire_holds()


class TestSimulated(StoreContract):
    """No real process can reach this store, so the two tests of other holders use simulated ones."""

    @pytest.fixture
    def store(self, monkeypatch: pytest.MonkeyPatch) -> MemoryStore:
        turn = threading.Lock()

        def request(_: str, serve: Callable[[], Any]) -> Any:
            with turn:  # the contract's threads are real, and the simulation runs one at a time
                return serve()

        store = MemoryStore()
        monkeypatch.setattr(store, "_request", request)
        monkeypatch.setattr(scheduler, "now", 0.0)
        monkeypatch.setattr(scheduler, "process", None)
        become_another_process()
        return store

    test_the_largest_document = SharedStoreContract.test_the_largest_document_fits_and_a_larger_is_refused

    def test_a_killed_holder_is_replaced(self, store: MemoryStore) -> None:
        holder = scheduler.process
        with store.hold(KEY):
            become_another_process()
            let_a_term_pass(store)
            holder.status = -9
            store.expire_holds()
            with pytest.raises(BusyError), store.hold(KEY):
                pass
            let_a_term_pass(store)
            with store.hold(KEY, "the successor"):
                assert store.holder(KEY) == "the successor"

    def test_the_write_of_a_stopped_holder_is_refused(self, store: MemoryStore) -> None:
        with store.hold(KEY) as hold:
            version = store.put("jobs/a.json", {"by": "the first"}, None)
            scheduler.process.stalled = True
            become_another_process()
            let_a_term_pass(store)
            with store.hold(KEY):
                store.update("jobs/a.json", lambda _: {"by": "the successor"})
            with pytest.raises(StoreConflictError):
                store.put("jobs/a.json", {"by": "late"}, version)
            with pytest.raises(HoldLostError):
                hold.check()
