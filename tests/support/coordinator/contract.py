"""What every back end of the store must do. Subclass `StoreContract` or `SharedStoreContract` with a fixture
`settings` that names an empty store.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.store.interface import (
    MAX_DOCUMENT_BYTES,
    ClusterStore,
    StoreConflictError,
    StoredDocument,
)
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.errors import InternalError, LimitError
from tests.support.engine import eventually

RIVALS = 8
_HOLDER = """
import sys
from pathlib import Path
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.errors import CwError

store = open_store(Settings(state_dir=Path(sys.argv[1]), cluster=Path(sys.argv[2]) if sys.argv[2] else None))
name = sys.argv[3]
with store.hold(f"jobs/{name}.lock") as hold:
    version = store.put(f"jobs/{name}.json", {"by": "the first"}, None)
    print("holds", flush=True)
    for line in sys.stdin:
        try:
            hold.check() if line == "check\\n" else store.put(f"jobs/{name}.json", {"by": "late"}, version)
            print("done", flush=True)
        except CwError as error:
            print(error.code, flush=True)
"""
Holder = subprocess.Popen[str]


def ask(holder: Holder, what: str) -> str:
    """Have the holder `check` its hold or `write` its document; return `done`, or the error's code."""
    holder.stdin.write(f"{what}\n")
    holder.stdin.flush()
    return holder.stdout.readline().strip()


def take_over(store: ClusterStore, key: str, stack: ExitStack) -> None:
    def held() -> bool:
        with suppress(BusyError):
            stack.enter_context(store.hold(key, "the successor"))
            return True
        return False

    eventually(f"{key} is free", held, 60, pause=0.25)


class StoreContract:
    @pytest.fixture
    def store(self, settings: Settings) -> ClusterStore:
        return open_store(settings)

    @pytest.fixture
    def start_holder(self, settings: Settings) -> Iterator[Callable[[str], Holder]]:
        """Start a process that holds `jobs/NAME.lock`, and has written `jobs/NAME.json`."""
        with ExitStack() as stack:

            def start(name: str) -> Holder:
                words = [sys.executable, "-c", _HOLDER, settings.state_dir, settings.cluster or "", name]
                pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
                process = stack.enter_context(subprocess.Popen(words, **pipes))
                stack.callback(process.kill)
                assert process.stdout.readline() == "holds\n"
                return process

            yield start

    def test_a_write_needs_the_version_that_it_replaces(self, store: ClusterStore) -> None:
        key = "jobs/a.json"
        assert store.get(key) is None
        first = store.put(key, {"n": 1}, None)
        assert store.get(key) == StoredDocument({"n": 1}, first)
        second = store.put(key, {"n": 2}, first)
        for document in ({"n": 3}, {"n": 2}, None):
            for stale in (None, first):
                with pytest.raises(StoreConflictError):
                    store.put(key, document, stale)
        assert store.get(key) == StoredDocument({"n": 2}, second)

        assert store.put(key, None, second) is None
        assert store.get(key) is None
        with pytest.raises(StoreConflictError):
            store.put(key, {"n": 4}, second)
        assert store.put(key, None, None) is None
        store.put(key, {}, None)
        assert store.get(key).document == {}

    def test_documents_and_keys_come_back_as_they_were_written(self, store: ClusterStore) -> None:
        document = {"text": 'ü\n"\0\udcff', "big": 2**70, "small": 1e-9, "none": None, "deep": [{"a": []}]}
        names = ["Train_1.x", "train_1.x", "train-1.x", "a@uid:7", "j" * 128, "knoten ü"]
        for name in names:
            store.put(f"jobs/{name}.json", document | {"name": name}, None)
        found = {key: stored.document for key, stored in store.list("jobs").items()}
        assert found == {f"jobs/{name}.json": document | {"name": name} for name in names}

    def test_a_list_has_the_documents_directly_in_its_folder(self, store: ClusterStore) -> None:
        inside = ["jobs/a.json", "jobs/a.move", "jobs/z.json"]
        others = ["jobs/m/b.json", "jobs-2/a.json", "jobs0/a.json", "job/a.json", "jobs.json"]
        versions = {key: store.put(key, {"key": key}, None) for key in inside + others}
        with store.hold("jobs/a.lock", '{"looks like": "a document"}'):
            assert store.list("jobs") == {key: StoredDocument({"key": key}, versions[key]) for key in inside}
        assert [*store.list("")] == ["jobs.json"]
        assert store.list("nothing") == {}

    @pytest.mark.parametrize("key", ["../a.json", "/a.json", "a//b.json", "a/.b.json", "a.lock", ""])
    def test_a_wrong_key_is_refused(self, store: ClusterStore, key: str) -> None:
        with pytest.raises(InternalError):
            store.put(key, {}, None)

    def test_eight_rival_writers_have_one_winner(self, store: ClusterStore) -> None:
        start = threading.Barrier(RIVALS)

        def write(document: dict[str, int], version: str | None) -> StoredDocument | None:
            start.wait()
            with suppress(StoreConflictError):
                return StoredDocument(document, store.put("jobs/a.json", document, version))
            return None

        version = None
        with ThreadPoolExecutor(RIVALS) as pool:
            for turn in range(10):
                documents = [{"turn": turn, "rival": rival} for rival in range(RIVALS)]
                (winner,) = filter(None, pool.map(write, documents, [version] * RIVALS))
                assert store.get("jobs/a.json") == winner
                version = winner.version

    def test_rival_updates_each_count_once(self, store: ClusterStore) -> None:
        def add(number: int) -> None:
            store.update("jobs/a.json", lambda old: {"all": [*(old["all"] if old else []), number]})

        with ThreadPoolExecutor(RIVALS) as pool:
            list(pool.map(add, range(2 * RIVALS)))
        assert sorted(store.get("jobs/a.json").document["all"]) == list(range(2 * RIVALS))

    def test_eight_rivals_for_a_hold_have_one_winner(self, store: ClusterStore) -> None:
        start, tried = threading.Barrier(RIVALS), threading.Barrier(RIVALS)

        def compete(rival: int) -> bool:
            start.wait()
            with suppress(BusyError), store.hold("spares/n3", f"rival {rival}"):
                tried.wait(60)
                return True
            tried.wait(60)
            return False

        with ThreadPoolExecutor(RIVALS) as pool:
            for _ in range(3):
                assert sum(pool.map(compete, range(RIVALS))) == 1

    def test_a_hold_names_its_holder_and_ends_with_its_block(self, store: ClusterStore) -> None:
        assert store.holder("jobs/a.b.lock") is None
        with store.hold("spares/n3", "another purpose") as other:
            with pytest.raises(ZeroDivisionError), store.hold("jobs/a.b.lock", "the first") as hold:
                hold.check()
                assert store.holder("jobs/a.b.lock") == "the first"
                with pytest.raises(BusyError) as refused, store.hold("jobs/a.b.lock", "the second"):
                    pass
                assert (refused.value.fields["job"], refused.value.evidence) == ("a.b", ["the first"])
                assert store.holder("jobs/a.b.lock") == "the first"
                raise ZeroDivisionError
            assert store.holder("jobs/a.b.lock") is None
            other.check()
            assert store.holder("spares/n3") == "another purpose"
            with store.hold("jobs/a.b.lock"):
                assert f"pid {os.getpid()}" in store.holder("jobs/a.b.lock")
        assert store.holder("spares/n3") is None

    def test_a_killed_holder_is_replaced(self, store: ClusterStore, start_holder) -> None:
        holder = start_holder("a")
        with pytest.raises(BusyError, match=f"pid {holder.pid}"), store.hold("jobs/a.lock"):
            pass
        holder.kill()
        with ExitStack() as stack:
            take_over(store, "jobs/a.lock", stack)
            assert store.holder("jobs/a.lock") == "the successor"
        assert store.get("jobs/a.json").document == {"by": "the first"}

    def test_the_write_of_a_stopped_holder_is_refused(self, store: ClusterStore, start_holder) -> None:
        holder = start_holder("a")
        with ExitStack() as stack:
            older = stack.enter_context(store.hold("jobs/older.lock", "this test"))
            holder.send_signal(signal.SIGSTOP)
            if store.shared:  # in the directory, it keeps its lock
                take_over(store, "jobs/a.lock", stack)
            store.update("jobs/a.json", lambda _: {"by": "the successor"})
            holder.send_signal(signal.SIGCONT)

            assert ask(holder, "write") == "cluster-store-conflict"
            assert store.get("jobs/a.json").document == {"by": "the successor"}
            if store.shared:
                eventually("it knows", lambda: ask(holder, "check") == "hold-lost", 30, pause=0.1)
            holder.stdin.close()
            assert holder.wait(60) == 0
            assert store.holder("jobs/a.lock") == ("the successor" if store.shared else None)
            # A running process has kept its hold for longer than the term.
            older.check()
            assert store.holder("jobs/older.lock") == "this test"

    def test_a_healthy_store_says_so(self, store: ClusterStore) -> None:
        health = store.health()
        assert health.usable and health.summary and not health.failures


class SharedStoreContract(StoreContract):
    def test_the_largest_document_fits_and_a_larger_is_refused(self, store: ClusterStore) -> None:
        largest = {"a": "x" * (MAX_DOCUMENT_BYTES - len('{"a":""}'))}
        version = store.put("jobs/a.json", largest, None)
        with pytest.raises(LimitError, match=r"jobs/a\.json"):
            store.put("jobs/a.json", {"a": largest["a"] + "x"}, version)
        assert store.get("jobs/a.json") == StoredDocument(largest, version)

    def test_nothing_is_written_to_the_state_directory(self, store: ClusterStore, settings: Settings) -> None:
        with store.hold("jobs/a.lock"):
            store.put("jobs/a.json", {}, None)
        assert store.shared and open_store(settings) is store
        assert not (settings.state_dir / "jobs").exists()
