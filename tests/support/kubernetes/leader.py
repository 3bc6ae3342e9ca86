"""Answers the annotation `cw-snapshot/request`, for the run of `saved_run.py`."""

from copy import deepcopy

from cw_snapshot.coordinator.kubernetes.runner.requests import actions, takes
from cw_snapshot.coordinator.kubernetes.runner.requests.service import RequestService
from cw_snapshot.coordinator.policy.config.parser import read_policy
from cw_snapshot.coordinator.policy.subprocesses import CommandResult
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApiError
from cw_snapshot.coordinator.records.kubernetes.owners import OWNERS_BY_NAME
from tests.support.kubernetes.table_api import DEFAULT_POLICY


class Leader:
    """The leading runner, with the API server's watch and the node's take."""

    def __init__(self, site, monkeypatch, kind="Job"):
        self.site = site
        self.api = site.run.api
        self.changes = []
        self.lists = 0
        self.writes_left = -1
        self.store = site.run.documents.store
        post, update = self.api.call, self.store.update

        def call(method, path, body, limit, /, **_):
            if method == "POST":
                return self._write(post, method, path, body, limit)
            if path != OWNERS_BY_NAME[kind].path():
                return 404, {}
            self.lists += 1
            jobs = {job["metadata"]["uid"]: job for _, job in self.changes}
            return 200, {
                "items": list(jobs.values()),
                "metadata": {"resourceVersion": str(len(self.changes))},
            }

        monkeypatch.setattr(self.api, "call", call)
        self.api.changes_since = lambda _path, version, _: self.changes[int(version) :]
        monkeypatch.setattr(self.store, "update", lambda *arguments: self._write(update, *arguments))
        monkeypatch.setattr(takes.RequestedTake, "_on_node", self._take)
        self.elect()

    def _write(self, write, *arguments):
        """Fail before or after a write, once `writes_left` has run out."""
        self._may_die()
        result = write(*arguments)
        self._may_die()
        return result

    def _may_die(self):
        self.writes_left -= 1
        if self.writes_left == 0:
            raise KubernetesApiError(host="table", path="", why="the leader dies")

    def _take(self, *_):
        writes_left, self.writes_left = self.writes_left, -1
        self.site.take(stop=False, by_policy=False)
        self.writes_left = writes_left
        return CommandResult(0, {"snapshot": self.site.snapshots[-1]})

    def elect(self):
        documents, policy = self.site.run.documents, read_policy(DEFAULT_POLICY)
        context = actions.RequestContext(
            self.api, documents, self.site.settings, policy, lambda _: "Fine", print
        )
        self.service = RequestService(self.store, lambda: context)

    def annotate(self, value, job=None, kind="MODIFIED"):
        job = job or self.site.run.job
        job["metadata"]["annotations"] = {"cw-snapshot/request": value}
        job["metadata"]["resourceVersion"] = str(len(self.changes) + 1)
        self.changes.append((kind, deepcopy(job)))

    def work(self):
        """Return the new Events."""
        known = len(self.api.events)
        self.service.poll()
        while self.service.working:
            for future in self.service.working.values():
                future.result()
            self.service.poll()
        return [f"{event['reason']} {event['message']}" for event in self.api.events[known:]]

    def ask(self, value, job=None):
        self.annotate(value, job)
        return " ".join(self.work())
