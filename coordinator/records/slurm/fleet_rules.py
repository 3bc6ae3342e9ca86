"""Which unchanged Slurm jobs the policy file protects, for the plugin and for `cluster status`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Literal

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.protocol.lifecycle.faults import RecoverOptions

_DEFAULT_SLURMD_TIMEOUT = 300
RULES_FILE = "slurm-rules"
"""The name of the file, in each node's state directory, from which our Slurm plugin reads the rules."""
SOCKET = Path("/run/cw-snapshot/slurm.sock")
"""Where the agent of a node with such rules answers tasks."""


@dataclass(frozen=True, slots=True)
class SaveOptions:
    """What a node must know of a policy to save a job. That includes no command."""

    timeout_seconds: float
    max_pause: float | None = None
    carry_size: int | None = None
    has_before_hooks: bool = False

    def applied_to(self, settings: Settings) -> Settings:
        return replace(
            settings,
            max_pause=timedelta(seconds=self.max_pause) if self.max_pause else settings.max_pause,
            carry_size=settings.carry_size if self.carry_size is None else self.carry_size,
        )


@dataclass(frozen=True, slots=True)
class FleetRule:
    """The section `unchanged_jobs` of one policy. The lists hold shell-style patterns."""

    policy: str
    mode: Literal["protect", "observe", "ignore"]
    partitions: list[str]
    accounts: list[str]
    users: list[str]
    gpu: bool
    wait_seconds: int
    save: SaveOptions | None = None
    """None in a rule that c2abaf65 has stored. Nothing is saved by it until a runner has replaced it."""
    recover: RecoverOptions | None = None
    """None without `on_node_loss: recover`."""
    nccl_plugins: tuple[str, ...] = ()
    """Those of the keys `link_failover` and `stragglers` that are on. They count in every mode."""
    same_step: bool = False
    mirror: int = 0
    """As in `JobRules`."""
    resume_or_fail: bool = False

    def covers_partition(self, partition: str) -> bool:
        return _matches_any(partition, self.partitions)


@dataclass(frozen=True, slots=True)
class FleetDocument:
    """The rules that the leading policy runner applies, as it publishes them in the cluster's store."""

    rules: list[FleetRule] = field(default_factory=list)
    repository: str = ""
    """Empty unless the policy file names one."""
    obstacle: str = ""
    """What in Slurm's configuration keeps all jobs from being protected."""
    warnings: list[str] = field(default_factory=list)
    is_off: bool = False
    """Whether `cluster protection off` is in force. No rule protects then."""
    slurmd_timeout: int | None = None
    """Slurm's `SlurmdTimeout`; None if it is unknown."""
    tmp_seconds: int | None = None
    """As `NoticeTerms.tmp_seconds`. A save must know it even if Slurm does not answer."""
    version: Literal[1] = 1

    def switched_off(self) -> FleetDocument:
        rules = [replace(rule, mode="observe") if rule.mode == "protect" else rule for rule in self.rules]
        return replace(self, rules=rules, is_off=True)


def _matches_any(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def seconds_until_down(fleet: FleetDocument | None) -> float:
    """Return for how many seconds Slurm goes on using a node that has died."""
    return _DEFAULT_SLURMD_TIMEOUT if fleet is None or fleet.slurmd_timeout is None else fleet.slurmd_timeout


def rule_for(rules: Sequence[FleetRule], partition: str, account: str, user: str) -> FleetRule | None:
    """Return the first rule that matches; None if there is none, or it says `ignore`."""
    for rule in rules:
        criteria = ((partition, rule.partitions), (account, rule.accounts), (user, rule.users))
        if all(_matches_any(name, patterns) for name, patterns in criteria):
            return None if rule.mode == "ignore" else rule
    return None
