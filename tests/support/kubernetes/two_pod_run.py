"""A Job of two wrapped pods and their driver, over a table as the API server. The tests move the clock."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.kubernetes.driver.run_control import AskingPod, PodRunControl
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.standby.unchanged.stop_signal import PodSignal
from tests.support.kubernetes.table_api import TableApi


class TwoPodRun:
    def __init__(self, folder):
        self.now = 1e9
        self.api = TableApi()
        self.api.install()
        self.documents = PodRunDocuments.of(Settings(folder))
        self.control = PodRunControl(self.api, self.documents, "ours")
        self.job = self.api.job(2)
        self.pods = {}
        self.asking = {}
        self.since = {}
        self.lines = {}

    @property
    def record(self):
        uid = self.job["metadata"]["uid"]
        return next(record for record in self.documents.runs() if record.run.owner_uid == uid)

    def create(self, name, rank, **how):
        self.pods[name] = self.api.pod(name, self.job, rank, **how)
        self.asking[name] = AskingPod("team", name)
        self.since.pop(name, None)

    def ask(self, name, after=3):
        self.now += after
        order = self.control.start(self.asking[name], self.now - self.since.setdefault(name, self.now))
        self.lines[name] = order.line
        if order.record and order.answer != "wait":
            joined = (order.record.run.name, order.record.job, order.rank)
            self.asking[name] = AskingPod("team", self.asking[name].name, (), *joined, attempt=order.attempt)
        if order.answer == "run":
            del self.since[name]
        return order.answer

    def stop(self, name, *, has_handler=False):
        return self.control.stop(self.asking[name], PodSignal(self.now, has_handler, 300))

    def holds(self, name):
        save = self.stop(name).save
        return save is not None and save.is_open

    def agent_notes(self, **fields):
        record = self.record
        self.documents.change_generation(
            "team", record.run.name, record.job, lambda stored: replace(stored, **fields)
        )

    def begin(self, **fields):
        for rank, name in enumerate("ab"):
            self.create(name, rank)
            assert self.ask(name) == "run"
        self.agent_notes(state="adopted", **fields)

    def replace_b(self, **how):
        self.api.remove(self.pods["b"])
        self.create("c", 1, **how)


@pytest.fixture
def run(tmp_path, monkeypatch):
    run = TwoPodRun(tmp_path)
    monkeypatch.setattr(runtime, "time", lambda: run.now)
    return run
