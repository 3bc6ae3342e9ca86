"""Keeps asking the nodes that a container has counted as dead without proof.

A standby may start or restore its job although a node that may run the job is silent. It records those nodes
with :func:`assuming_dead`. A thread of its agent, :func:`start_watch`, then keeps telling them to end their
copy of the job.

Invariant: if such a node was only cut off, its older copy of the job ends within seconds once the node
answers again. The nodes to ask are in the state directory, so that this outlasts the agent.

The node kills the trees of that job and owner that were started before the newer copy, by the two nodes'
clocks. So of two copies that have counted each other as dead, only the older copy ends. It ends even if the
newer copy has finished or failed since, because its files and snapshots are out of date.

An agent of another version refuses the question, and its copy runs until the versions agree. If the
asking node dies too, the job's next start finds the node silent and asks anew. A node is forgotten after a
week, unless tree 0 still runs on the asking node.
"""

from __future__ import annotations

import logging
import os
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime, timedelta
from pathlib import Path

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.messages.topics import OlderCopiesQuestion, OlderCopy
from cw_snapshot.coordinator.records.directory import (
    StateDamagedError,
    make_private_dir,
    read_typed,
    write_json,
)
from cw_snapshot.coordinator.records.jobs import running_findings
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobStore, now_text, tree_store
from cw_snapshot.coordinator.records.liveness import process_alive
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs

RAN_TWICE = "ran-twice"
_ROUND = timedelta(seconds=2)
"""The time between two questions to a silent node, and how long each may take."""
_KEPT_FOR = timedelta(days=7)
"""How long a silent node is asked about a job that no longer runs here."""
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class AssumedDeaths:
    """The nodes that one start or restore of a job has counted as dead, and that have not answered since."""

    job: str
    owner: str
    nodes: list[str]
    began: str
    starter: list[int] = field(default_factory=list)
    """The pid and start time of the process that starts the job, until the job runs."""
    boot: str = ""
    """The kernel's boot id, without which `starter` would not identify a process."""

    @property
    def is_starting(self) -> bool:
        if not self.starter:
            return False
        pid, starttime, *_ = self.starter
        return process_alive(pid, starttime, self.boot)


def _folder(state_dir: Path) -> Path:
    return state_dir / "standbys" / "assumed-dead"


@contextmanager
def assuming_dead(state_dir: Path, job: str, owner: str, nodes: Sequence[str]) -> Iterator[None]:
    """Wrap a start or restore that counts `nodes` as dead, and have those nodes watched afterwards.

    If the start fails, an older copy of the job is left alone, since that may be the only one. If this
    process is killed, nobody knows whether the new copy runs, so the older copy is ended.
    """
    if not nodes:
        yield
        return
    path = make_private_dir(_folder(state_dir)) / f"{job}.{runtime.time_ns()}.json"
    starter = [os.getpid(), procfs.read_stat(os.getpid()).starttime]
    deaths = AssumedDeaths(job, owner, list(nodes), now_text(), starter, procfs.boot_id())
    write_json(path, asdict(deaths))
    try:
        yield
    except BaseException:
        path.unlink(missing_ok=True)
        raise
    with dropping(OSError):  # the end of this process has the same effect
        write_json(path, asdict(replace(deaths, starter=[])))


def start_watch(settings: Settings, node: str) -> None:
    """Ask the silent nodes in a thread of the agent, until this process exits."""

    def watch() -> None:
        last_error = ""
        while True:
            runtime.sleep(_ROUND.total_seconds())
            try:
                ask_silent_nodes(settings, node)
            except Exception as error:
                log_unexpected(error)
                if str(error) != last_error:
                    _log.warning("warning: nodes that were counted as dead can't be asked: %s", error)
                last_error = str(error)

    runtime.start_thread(watch, name="silent nodes")


def ask_silent_nodes(settings: Settings, node: str) -> None:
    """Tell each node that was counted as dead to end its older copies, and forget the nodes that answer."""
    pending = _pending(settings.state_dir)
    if not pending:
        return
    from cw_snapshot.coordinator.cluster.agents import Cluster
    from cw_snapshot.coordinator.cluster.calls.rounds import ask_each  # gRPC is slow to import

    assert settings.cluster is not None
    cluster = Cluster.load(settings.cluster)
    copies_by_node = defaultdict[str, list[OlderCopy]](list)
    for deaths in pending.values():
        # A node that has left the cluster file is kept, since it may come back.
        for silent in cluster.nodes.keys() & deaths.nodes:
            copies_by_node[silent].append(OlderCopy(job=deaths.job, owner=deaths.owner, before=deaths.began))
    with cluster.connect(list(copies_by_node)) as clients:
        questions = {
            silent_node: (
                clients[silent_node],
                OlderCopiesQuestion(jobs=copies_by_node[silent_node], successor=node),
            )
            for silent_node in copies_by_node
        }
        answers = ask_each(topics.END_OLDER_COPIES, questions, _ROUND)
    ended_jobs = {
        silent_node: answer["ended"]
        for silent_node, answer in answers.items()
        if not isinstance(answer, CwError)
    }
    for path, deaths in pending.items():
        newer_copy = _running_tree(settings.state_dir, deaths.job)
        for answering_node in ended_jobs.keys() & deaths.nodes:
            if deaths.job in ended_jobs[answering_node]:
                _report(deaths, answering_node, newer_copy)
        still_silent = [silent for silent in deaths.nodes if silent not in ended_jobs]
        expired = not newer_copy and runtime.now() - datetime.fromisoformat(deaths.began) > _KEPT_FOR
        if expired or not still_silent:
            path.unlink()
        elif still_silent != deaths.nodes:
            write_json(path, asdict(replace(deaths, nodes=still_silent)))


def _pending(state_dir: Path) -> dict[Path, AssumedDeaths]:
    pending = {}
    for path in _folder(state_dir).glob("*.json"):
        with dropping(StateDamagedError):  # one damaged file must not keep other jobs running twice
            deaths = read_typed(path, AssumedDeaths)
            if deaths and not deaths.is_starting:
                pending[path] = deaths
    # A start that has failed just now has deleted its file before its process ended.
    return {path: deaths for path, deaths in pending.items() if path.exists()}


def _running_tree(state_dir: Path, job: str) -> JobRecord | None:
    for store in (JobStore(state_dir), tree_store(state_dir, 0)):
        if store.knows(job):
            view = store.find(job)
            if view.runs:
                return view.record
    return None


def _report(deaths: AssumedDeaths, node: str, newer_copy: JobRecord | None) -> None:
    finding = Finding(
        RAN_TWICE,
        Severity.WARNING,
        "two copies of the job have run at once, and the older copy was ended",
        f"{node} was counted as dead from {deaths.began} to {now_text()}",
        "check the files and snapshots of that time; in future, start the job with `cw-standby "
        "--require-proof` or `--lease`",
    )
    _log.warning("warning: job %s: %s", deaths.job, finding)
    if newer_copy:
        running_findings.add(newer_copy, finding)
