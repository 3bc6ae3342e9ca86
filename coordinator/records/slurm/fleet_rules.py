"""Which unchanged Slurm jobs the policy file protects, for the plugin and for `cluster status`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from itertools import product
from typing import Literal

from cw_snapshot.snapshot.gpu.environment import FRAMEWORK_SWITCHES, NEEDED

RULES_FILE = "slurm-rules"
"""In each node's state directory."""


@dataclass(frozen=True, slots=True)
class FleetRule:
    """A policy that has `unchanged_jobs`. The lists have patterns."""

    policy: str
    mode: Literal["protect", "observe", "ignore"]
    partitions: list[str]
    accounts: list[str]
    users: list[str]
    gpu: bool
    wait_seconds: int


@dataclass(frozen=True, slots=True)
class FleetDocument:
    """What the leading runner applies."""

    rules: list[FleetRule] = field(default_factory=list)
    repository: str = ""
    """Empty unless the policy file names one."""
    obstacle: str = ""
    """What in Slurm's configuration keeps all jobs from being protected."""
    warnings: list[str] = field(default_factory=list)
    version: Literal[1] = 1


def rule_for(rules: Sequence[FleetRule], partition: str, account: str, user: str) -> FleetRule | None:
    """Return the first rule that matches; None if there is none, or it says `ignore`."""
    for rule in rules:
        facts = ((partition, rule.partitions), (account, rule.accounts), (user, rule.users))
        if all(any(fnmatchcase(name, pattern) for pattern in patterns) for name, patterns in facts):
            return None if rule.mode == "ignore" else rule
    return None


def plugin_text(fleet: FleetDocument) -> str:
    """Return the file that native/slurm/spank.c reads."""
    lines = []
    for rule in () if fleet.obstacle else fleet.rules:
        variables = [f"{name}={value}" for name, value in (NEEDED | FRAMEWORK_SWITCHES).items() if rule.gpu]
        options = [str(rule.wait_seconds), *variables] if rule.mode == "protect" else ["-"]
        lines += [
            " ".join([*names, *options]) + "\n"
            for names in product(rule.partitions, rule.accounts, rule.users)
        ]
    return "".join(lines)
