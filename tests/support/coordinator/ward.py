"""One job under a policy that heals, with made-up nodes, commands and time, and its real state file."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from cw_snapshot.coordinator.diagnostics.links.stragglers import Straggler
from cw_snapshot.coordinator.policy.config.parser import parse_policy
from cw_snapshot.coordinator.policy.config.rules import JobRules, rules_of
from cw_snapshot.coordinator.policy.healing.health_checker import HealthReport
from cw_snapshot.coordinator.policy.healing.health_issues import HealthIssue
from cw_snapshot.coordinator.policy.healing.liveness import Liveness
from cw_snapshot.coordinator.policy.healing.migration import AutoMigration
from cw_snapshot.coordinator.policy.healing.recovery import AutoRecovery
from cw_snapshot.coordinator.policy.healing.state_store import HealingStateStore
from cw_snapshot.coordinator.policy.healing.supervisor import HealingContext, JobSupervisor
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.policy.subprocesses import CommandResult
from cw_snapshot.coordinator.protocol.messages.topics import NicHealthJson
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.jobs.standbys import Standby

RECOVERED = {
    "recovered": True, "snapshot": "S", "level": "durable", "proofs": {}, "trees": [],
    "redone_seconds": 7.0, "redone_steps": 3, "death_to_first_step_seconds": 4.0,
}  # fmt: skip


def rules_with(fields: str) -> JobRules:
    policy = f"name: p, selector: {{job_id: j}}, schedule: {{every: 1h}}, {fields}"
    return rules_of(parse_policy(f"version: 1\npolicies: [{{{policy}}}]", Path("p.yaml")))["p"]


def nic_reading(name: str, flaps: int = 0, errors: int = 0, down_for: float | None = None) -> NicHealthJson:
    return NicHealthJson(name=name, flaps=flaps, errors=errors, down_for=down_for)


class RunnerKilledError(Exception):
    pass


class Ward:
    """Plays the health checker and the task executor."""

    def __init__(
        self, folder: Path, fields: str = "on_node_loss: recover, migrate: {on: [nic, slow]}"
    ) -> None:
        self.folder, self.rules = folder, rules_with(fields)
        self.place: Any = folder
        """Or the documents of a leader."""
        self.job = ClusterJob("j", 0, ["a", "b"], [], "")
        self.time, self.booted, self.clock_error = 0.0, -50.0, 0.0
        self.sick: set[str] = set()
        self.sign = "nic"
        self.dead: set[str] = set()
        self.ended = self.failed = self.fatal = self.locked = False
        self.unread: set[str] = set()
        self.standbys: list[Standby] = []
        self.drained: set[str] = set()
        self.without_stay: list[int] = []
        self.verdict = Straggler("none")
        self.rails_seen: list[Any] = []
        self.result = "ok"
        """Or an error code, or `killed`."""
        self.commands: list[tuple[float, Sequence[str]]] = []
        self.log: list[str] = []
        self.restart()

    def now(self) -> Instant:
        return Instant(1e9 + self.time + self.clock_error, self.time - self.booted)

    def restart(self) -> None:
        context, us = (
            HealingContext(HealingStateStore(self.place, str(self.booted)), self.log.append, self.now),
            cast(Any, self),
        )
        self.supervisor = context.supervisors["j"] = JobSupervisor(
            "j", self.rules, us, us, context, context.state_store.load("j", self.now())
        )
        self._parts = AutoRecovery(self.supervisor), AutoMigration(self.supervisor)

    def wait(self, seconds: float = 100, times: int = 1) -> None:
        async def look() -> None:
            with suppress(RunnerKilledError):
                for part in self._parts:
                    await part.poll()
                return
            self.restart()

        for _ in range(times):
            self.time += seconds
            asyncio.run(look())

    def events(self, *, losses: bool = False) -> list[str]:
        """The events since the last call; with `losses` also the event `lost` that begins each outage."""
        found = [self.supervisor.events.get_nowait() for _ in range(self.supervisor.events.qsize())]
        return [more.get("code", event) for event, _, more in found if losses or event != "lost"]

    async def run_command(self, words: Sequence[str], _: JobRules) -> CommandResult:
        if self.job.owner and words[0] == "recover":
            spares = [one.node for one in self.standbys]
        else:
            spares = words[words.index("--spares" if words[0] == "recover" else "--to") + 1].split(",")
        assert not set(spares) & (self.sick | self.dead)
        if self.result != "busy":
            self.commands.append((self.time, words))
        if self.result == "killed":
            raise RunnerKilledError
        if self.result != "ok":
            return CommandResult(3, {"code": self.result})
        recovers = words[0] == "recover"
        old = self.silent_nodes(self.job) if recovers else words[3].split(",")
        if "--broken" in words:
            old += words[words.index("--broken") + 1].split(",")
            self.ended = self.failed = False
        new = dict(zip(old, spares, strict=True))
        nodes = [new.get(node, node) for node in self.job.nodes]
        self.job = replace(self.job, nodes=nodes, incarnation=self.job.incarnation + recovers)
        return CommandResult(0, RECOVERED if recovers else {})

    def find_job(self, _: str) -> ClusterJob:
        return self.job

    def is_locked(self, _: str) -> bool:
        return self.locked

    def silent_nodes(self, job: ClusterJob) -> list[str]:
        return [node for node in job.nodes if node in self.dead]

    def liveness(self, job: ClusterJob) -> Liveness:
        lost = self.silent_nodes(job)
        return Liveness(lost=lost) if lost else Liveness(not self.ended, self.ended, self.failed)

    def lacks_proof(self, *_: Any) -> bool:
        return self.result == "death-unproven"

    def check_health(
        self, _: ClusterJob, nodes: Sequence[str], __: Any, failed: bool = False
    ) -> HealthReport:
        found = [HealthIssue(node, self.sign, "it flaps", self.fatal) for node in nodes if node in self.sick]
        return HealthReport(found, unknown=self.unread & set(nodes))

    def read_spares(self, *_: Any) -> None:
        pass

    def rails(self, *_: Any) -> list[Any]:
        return self.rails_seen

    def straggler(self, _: ClusterJob) -> Straggler:
        return self.verdict

    def spare_candidates(self, job: ClusterJob, named: Sequence[str]) -> dict[str, str]:
        others = [node for node in named or "abcdefghij" if node not in job.nodes]
        return {node: "does not answer" if node in self.dead else "" for node in others}

    def choose_spares(self, _: ClusterJob, count: int, healthy: Sequence[str], **__: Any) -> tuple[Any, Any]:
        return healthy[:count], {}

    def waiting_standbys(self, _: ClusterJob) -> list[Standby]:
        return self.standbys

    def out_of_service(self, _: ClusterJob, nodes: Sequence[str]) -> dict[str, str]:
        return {node: "is drained" for node in nodes if node in self.drained}

    def trees_without_stay(self, _: ClusterJob) -> list[int]:
        return self.without_stay

    def check_spares(self, *_: Any) -> list[str]:
        return []
