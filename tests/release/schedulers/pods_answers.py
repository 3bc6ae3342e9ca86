"""Asks this interpreter's driver a wrapped pod's questions about golden records: pods_answers.py FOLDER

The questions and answers pass through a socket, and the records through a store. A table of the recorded
objects replaces the API server. When the driver's code is rearranged, adapt the stand-ins in `ask`: the
golden answers stay.
"""

from __future__ import annotations

import socket
import sys
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.store.directory import DirectoryStore
from tests.release.schedulers import files
from tests.support.kubernetes.table_api import INDEX, TableApi

try:
    from cw_snapshot.coordinator.kubernetes.driver import service
    from cw_snapshot.coordinator.kubernetes.driver.run_control import PodRunControl
except ImportError:  # while 36c95ef4 is recorded
    from cw_snapshot.coordinator.standby.driver import service
    from cw_snapshot.coordinator.standby.driver.run_control import PodRunControl

NAMESPACE = "team"


def _path(api_object: Any) -> str:
    api, metadata = api_object["apiVersion"], api_object["metadata"]
    place = f"namespaces/{metadata['namespace']}/{api_object['kind'].lower()}s/{metadata['name']}"
    return f"/{'api' if api == 'v1' else 'apis'}/{api}/{place}"


@dataclass
class PodNode:
    """A driver and the run's pods, by rank. `said` lists their questions with the answers."""

    driver: service.PodDriver
    pods: list[str]
    now: float
    options: list[str]
    """What an earlier answer has told the pods, and they repeat."""
    said: list[str] = field(default_factory=list)

    def ask(self, rank: int, question: str, *fields: str) -> None:
        container = mock.Mock(namespace=NAMESPACE, pod=self.pods[rank])
        pod, driver = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with (
            pod,
            mock.patch.object(runtime, "time", lambda: self.now),
            mock.patch.object(service.lookup, "bundle_of_pid", lambda _: container),
        ):
            with driver:
                pod.send("\0".join([f"1 {question}", "command=/data/count", *fields, ""]).encode())
                self.driver._serve(driver)
            messages = [message.decode() for message in iter(lambda: pod.recv(4096), b"")]
        # The other items are variables, which depend on the machine.
        options = [message.removeprefix("item ") for message in messages if message.startswith("item --")]
        self.said.append(f"{rank}: {question} -> {' '.join([messages[-1], *options])}")


def _is_replaced(node: PodNode) -> None:
    for rank in range(len(node.pods)):
        node.ask(rank, "start 0")


def _waits_in_vain(node: PodNode) -> None:
    """A pod asks for longer than the policy's `resume_wait`, and no agent restores it."""
    for waited in range(0, 3600, 60):
        node.ask(0, f"start {waited}")
        node.now += 60
        if "-> run" in node.said[-1]:
            break
    del node.said[1:-1]


def _is_evicted(node: PodNode) -> None:
    node.ask(0, "term 0", *node.options)
    node.now += 60
    node.ask(0, "term 0", *node.options)


def _ends(node: PodNode) -> None:
    node.ask(0, "ended 0", *node.options)


def _starts_unasked(node: PodNode) -> None:
    node.ask(0, "no-agent 0")
    node.ask(0, "started 0")


EVENTS = {
    "is replaced": _is_replaced,
    "waits in vain": _waits_in_vain,
    "is evicted": _is_evicted,
    "ends": _ends,
    "starts unasked": _starts_unasked,
}


def answers_about(folder: Path, key: str, record: Any) -> dict[str, Any]:
    """Return what is said, and what changes in a run's record, at each of `EVENTS`."""
    objects = files.read(folder, "saved")["objects"]
    pods = [pod["metadata"] for pod in objects if pod["kind"] == "Pod"]
    names = [pod["name"] for pod in sorted(pods, key=lambda pod: pod["annotations"][INDEX])]
    run, number = record["run"]["name"], record["generation"]["number"]
    options = [f"run={run}", f"job-id={run}-{number}" if number else f"job-id={run}"]
    answers = {}
    for name, event in EVENTS.items():
        with tempfile.TemporaryDirectory() as state_dir:
            store = DirectoryStore(Path(state_dir))
            store.put(key, record, None)
            api = TableApi({_path(api_object): api_object for api_object in objects})
            control = PodRunControl(api, PodRunDocuments(store), "cw-snapshot")
            driver = service.PodDriver(Settings(Path(state_dir)), control, "n1")
            node = PodNode(driver, names, max(files.times_in(record)) + 10, options)
            event(node)
            answers[name] = {"said": node.said, "changes": files.changes(record, store.get(key).document)}
    return answers


def answers(folder: Path) -> dict[str, Any]:
    """Return the answers about each state of the saved run, by its place in states.json."""
    return {
        str(place): answers_about(folder, key, record)
        for place, (key, record) in enumerate(files.read(folder, "states"))
        if key.startswith(f"runs/{NAMESPACE}.")
    }


if __name__ == "__main__":
    files.write(Path(sys.argv[1]), "answers", answers(Path(sys.argv[1])))
