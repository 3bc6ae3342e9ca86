"""The scripts, and what is observed after each of their steps. They run on three nodes, without a policy."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.protocol.barrier import MIGRATION, RESTORE, TAKE
from cw_snapshot.coordinator.protocol.wire.agent_pb2 import JobFacts

NODES = ("n1", "n2", "n3")
PROGRAM = ("perl", "-e", "select undef, undef, undef, 0.1 until -e $ENV{END_FILE}")


@dataclass(frozen=True)
class Command:
    line: str
    fault: str = ""
    """`NODE worker|agent before|after PHASE`: who is killed, and when. An agent stays away until `revive`."""

    @property
    def words(self) -> list[str]:
        name, *rest = self.line.split()
        return [name, "--json", *rest, *(("--", *PROGRAM) if name == "run" else ())]


@dataclass(frozen=True)
class Event:
    kind: str
    """A method that both kinds of nodes have."""
    node: str = ""


Step = Command | Event

_RUN = "run --job-id job --nodes n1,n2"
LEASE_SECONDS = 10
_LEASE = f"--lease {LEASE_SECONDS}s"
_TAKE = "take job --max-pause 60s"
_RESTORE = "restore latest:job --nodes n1,n2"
_MIGRATE = "migrate job --from n2 --to n3 --max-pause 60s"
_STOP = Command("stop job")


def _deaths(node: str, phases: Sequence[str], *sides: str) -> list[str]:
    return [f"{node} worker {side} {phase}" for phase in phases for side in sides]


def _migrations(node: str) -> list[Step]:
    """Each begins with a new job, since some of them move the tree."""
    faults = _deaths(node, MIGRATION, "after")
    return [step for fault in faults for step in (Command(_RUN), Command(_MIGRATE, fault), _STOP)]


SCRIPTS: dict[str, list[Step]] = {
    "short": [
        Command(_RUN),
        Command(_TAKE, "n2 worker after skeleton"),
        Command(f"{_TAKE} --stop"),
        Command(_RESTORE, "n2 worker after pages"),
        Command(_RESTORE),
        Event("kill_root", "n1"),
        _STOP,
    ],
    "ends": [
        Command(_RUN),
        Command("stop job --kill-after 0s"),
        Command(_RUN),
        Command(_TAKE),
        Event("power_off", "n2"),
        Event("revive", "n2"),
        Command(_TAKE),
        Command("recover job --spares n3"),
        Event("finish"),
        Command("wait job"),
    ],
    "lease": [
        Command(f"{_RUN} {_LEASE}"),
        Command(_TAKE),
        Command(_MIGRATE),
        Event("isolate", "n3"),
        Event("revive", "n3"),
        Command("recover job --spares n2"),
        Event("isolate", "n1"),
        Event("revive", "n1"),
    ],
    "agents": [
        Command(_RUN),
        Command(_TAKE, "n2 agent after skeleton"),
        Event("revive", "n2"),
        Command(_MIGRATE, "n3 agent after rebuild"),
        Event("revive", "n3"),
        Command(f"{_TAKE} --stop"),
        Command(_RESTORE, "n2 agent after pages"),
        Event("revive", "n2"),
    ],
    "takes": [
        Command(_RUN),
        *(Command(_TAKE, fault) for fault in _deaths("n2", TAKE, "before", "after")),
        Command(f"{_TAKE} --stop", "n2 worker after pages"),
    ],
    "restores": [
        Command(_RUN),
        Command(f"{_TAKE} --stop"),
        *(Command(_RESTORE, fault) for fault in _deaths("n2", RESTORE, "after")),
    ],
    "migration-peer": _migrations("n1"),
    "migration-source": _migrations("n2"),
    "migration-target": _migrations("n3"),
}


def outcome_of(status: int, document: Mapping[str, Any]) -> dict[str, Any]:
    """Return the part of a command's result that depends neither on time nor on sizes."""
    names = ("code", "incarnation", "stopped_job", "exit_codes")
    fields = {name: document[name] for name in names if name in document}
    return {"status": status, "phases": list(document.get("phase_seconds", ())), **fields}


def agents_reports(cluster_file: Path, nodes: Sequence[str]) -> dict[str, str]:
    """Ask these nodes' agents what has become of each tree."""
    reports = {}
    with Cluster.load(cluster_file).connect(nodes) as clients:
        for node in nodes:
            for tree in range(2):
                facts = clients[node].job("job", tree)
                if facts.state != JobFacts.UNKNOWN:
                    reports[f"tree {tree} on {node}"] = (
                        f"incarnation {facts.incarnation}, {JobFacts.State.Name(facts.state)}, "
                        f"exit code {facts.exit_code}, signal {facts.signal}"
                    )
    return reports
