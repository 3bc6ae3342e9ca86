"""Finds the reasons to consider a node unhealthy, in its NIC and GPU readings and in the output of the
policy's own health check command. Pure.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase

from cw_snapshot.coordinator.policy.config.model import HealthSignal, MigrateConfig
from cw_snapshot.coordinator.protocol.messages.topics import GpuHealthJson, HealthAnswer

# From NVIDIA's Xid catalog of 2025-10. Most other codes, such as 13, 31 and 43, are the application's faults.
_WARNING_XIDS = {63: "a memory row is to be remapped", 92: "many single-bit errors"}
_RESET_XIDS = {64: "a row remap failed", 156: "a faulty part of the GPU is to be retired"}
"""NVIDIA's GPU error codes (Xids) after which the GPU needs a reset, but may work until then."""
_NVLINK_XIDS = dict.fromkeys(range(144, 150), "NVLink 5 error")
"""NVIDIA's error codes (Xids) for NVLink faults that may be harmless or fatal; NVML's event does not say
which. If one is fatal, the driver also asks for a GPU reset.
"""
_FATAL_XIDS = {
    46: "stopped processing",
    48: "double-bit ECC error",
    62: "micro-controller halt",
    74: "NVLink error",
    79: "fell off the bus",
    94: "contained memory error",
    95: "uncontained memory error",
    109: "context switch timeout",
    110: "security fault",
    119: "GSP timeout",
    120: "GSP error",
    136: "NVLink training failed",
    140: "unrecovered ECC error",
    143: "initialization error",
    150: "fatal NVLink 5 error",
    155: "NVLink error raised by software",
    158: "fatal timeout",
}
_ACTIONS = {
    1: "a GPU reset",
    2: "a reboot",
    3: "an end to peer-to-peer traffic",
    4: "a drain and reset",
    6: "a bus reset",
    7: "a system reboot",
}
"""The remedies that NVIDIA's driver can ask for after a GPU fault, by their value in
nvmlDeviceGpuRecoveryAction_t. 5 is left out: it concerns a whole IMEX domain (nodes joined by NVLink), not
this node.
"""
_END_PEER_TRAFFIC = 3
"""NVML's code for "stop this GPU's peer-to-peer traffic": the only remedy for a GPU fault that is neither a
reset nor a reboot.
"""
_PERSISTENT_SECONDS = 30.0
"""After how many seconds a NIC without carrier, or a hanging GPU driver, makes a node unhealthy."""
_MIN_SLOW_REPORTS = 3
_BOM = "\ufeff"


@dataclass(frozen=True, slots=True)
class HealthIssue:
    """One reason to consider a node unhealthy."""

    node: str
    sign: HealthSignal
    evidence: str
    fatal: bool = False
    """Whether the issue is a GPU fault that leaves the GPU's memory lost or unreachable, so that it is too
    late to migrate the job.
    """
    counts_bad_frames: bool = False
    """Whether it is a NIC's count of errors. A switch that forwards a frame before its end has arrived
    (cut-through) passes damaged ones on, so they may come from any link on their way.
    """

    def __str__(self) -> str:
        return f"{self.node} ({self.sign}): {self.evidence}"


def issues_from_readings(
    node: str, readings: HealthAnswer, rules: MigrateConfig, *, spare: bool = False, failed: bool = False
) -> Iterator[HealthIssue]:
    """Yield the health issues that a node's NIC and GPU readings show.

    :param spare: the node is a spare, so even a NIC that has only just lost its carrier is an issue.
    :param failed: the job has failed. A GPU that needs a reset is then taken for the cause, and reported as a
        fatal issue.
    """
    window = f"{rules.window.total_seconds() / 60:g} min"
    for nic in readings.get("nics", ()):
        name = nic["name"]
        if not _is_monitored(name, rules):
            continue
        if nic["flaps"] >= rules.nic_flaps:
            yield HealthIssue(node, "nic", f"{name} lost its carrier {nic['flaps']} times within {window}")
        if nic["errors"] >= rules.nic_errors:
            evidence = f"{name} had {nic['errors']} errors within {window}"
            yield HealthIssue(node, "nic", evidence, counts_bad_frames=True)
        if nic["down_for"] is None:
            continue
        if spare or nic["down_for"] >= _PERSISTENT_SECONDS:
            yield HealthIssue(node, "nic", f"{name} has had no carrier for {nic['down_for']:.0f} s")
    driver_silent_for = readings.get("driver_silent_for", 0.0)
    if driver_silent_for >= _PERSISTENT_SECONDS:
        yield HealthIssue(node, "gpu", f"NVML has hung for {driver_silent_for:.0f} s", fatal=True)
    for gpu in readings.get("gpus", ()):
        for what, fatal in _gpu_issues(gpu, rules, window, failed):
            yield HealthIssue(node, "gpu", f"GPU {gpu['index']}: {what}", fatal)


def unchecked_warnings(readings: HealthAnswer, rules: MigrateConfig) -> Iterator[str]:
    """Yield warnings about the GPUs that can't be checked for overheating, because the driver reports no
    temperature or no temperature limit for them.
    """
    gpus = [gpu for gpu in readings.get("gpus", ()) if not gpu.get("lost")]
    without_temperature = ", ".join(str(gpu["index"]) for gpu in gpus if gpu.get("no_temperature"))
    if without_temperature:
        yield f"the heat of GPU {without_temperature} is not checked: NVML gives no temperature"
    with_temperature = [gpu for gpu in gpus if not gpu.get("no_temperature")]
    without_limit = ", ".join(str(gpu["index"]) for gpu in with_temperature if not gpu.get("slowdown", 0))
    if without_limit and not rules.gpu_temperature:
        yield f"the heat of GPU {without_limit} is not checked: NVML gives no limit; set `gpu_temperature`"


def _is_monitored(name: str, rules: MigrateConfig) -> bool:
    if rules.nics is None:
        return not name.startswith("mgmt")
    return any(fnmatchcase(name, pattern) for pattern in rules.nics)


def _gpu_issues(
    gpu: GpuHealthJson, rules: MigrateConfig, window: str, job_has_failed: bool
) -> Iterator[tuple[str, bool]]:
    """Yield the evidence of each issue of a GPU, and whether the issue is fatal.

    :param job_has_failed: a fault that needs a reset then counts as fatal.
    """
    if gpu.get("lost"):
        yield "the driver has lost the GPU", True
    action = gpu.get("action", 0)
    nvlink_faults_matter = job_has_failed or action in _ACTIONS
    for xid in gpu.get("xids", ()):
        if xid in _FATAL_XIDS:
            yield f"Xid {xid}, {_FATAL_XIDS[xid]}", True
        elif xid in _WARNING_XIDS:
            yield f"Xid {xid}, {_WARNING_XIDS[xid]}", False
        elif xid in _RESET_XIDS:
            yield f"Xid {xid}, {_RESET_XIDS[xid]}", job_has_failed
        elif xid in _NVLINK_XIDS and nvlink_faults_matter:
            yield f"Xid {xid}, {_NVLINK_XIDS[xid]}", job_has_failed
    if gpu.get("remap_pending") or gpu.get("remap_failed"):
        yield f"a row remap {'has failed' if gpu.get('remap_failed') else 'is pending'}", False
    if gpu.get("ecc_errors", 0) >= rules.gpu_ecc_errors:
        yield f"{gpu['ecc_errors']} corrected ECC errors within {window}", False
    limit = rules.gpu_temperature or gpu.get("slowdown", 0)  # 0 if unknown
    if 0 < limit <= gpu.get("temperature", 0):
        yield f"{gpu['temperature']} °C, the limit is {limit} °C", False
    if action in _ACTIONS:
        yield (
            f"the driver asks for {_ACTIONS[action]}",
            job_has_failed and action != _END_PEER_TRAFFIC,
        )


def issues_from_command(output: str, nodes: Collection[str]) -> Iterator[HealthIssue]:
    """Yield a health issue for each line `NODE [REASON]` that the policy's health check command has printed.
    Lines about nodes outside `nodes` are ignored, since the command may print one list for several clusters.
    """
    for line in output.replace(_BOM, "").splitlines():
        node, *words = line.split() or [""]
        if node in nodes:
            reason = "".join(filter(str.isprintable, " ".join(words)))[:200]
            yield HealthIssue(node, "command", reason or "the health command reports this node")


def misspelled_node_warnings(output: str, nodes: Collection[str]) -> Iterator[str]:
    """Yield a warning for each output line of the policy's health check command whose first word is almost a
    node's name. The node does not count as unhealthy: a line such as `n1: ok` may mean the opposite.
    """
    by_stem = {_stem(node): node for node in nodes}
    misspellings = dict[str, str]()
    for line in output.replace(_BOM, "").splitlines():
        word, *_ = line.split() or ["#"]
        if word in nodes or word.startswith("#"):
            continue
        node = by_stem.get(_stem(word))
        if node:
            misspellings.setdefault(node, word[:80])
    for node, word in misspellings.items():
        yield f"the health command's {word!r} does not name {node}; print `{node} REASON`"


def _stem(word: str) -> str:
    """Normalise a host name from a health check command's output, so that near misses compare equal: drop
    case, quotes, domain, punctuation and the zero bytes of UTF-16.
    """
    match = re.search(r"[\w-]+", word.replace("\0", ""))
    return match[0].casefold() if match else word


@dataclass(frozen=True, slots=True)
class SlowStreak:
    """A series of consecutive checks that all found the same node to slow the job down. Times are on the
    monotonic clock.
    """

    node: str | None = None
    first: float = 0.0
    last: float = 0.0
    count: int = 0

    def extended(self, node: str | None, now: float) -> SlowStreak:
        if node != self.node:
            return SlowStreak(node, first=now, last=now, count=1)
        return SlowStreak(node, first=self.first, last=now, count=self.count + 1)

    def is_persistent(self, rules: MigrateConfig) -> bool:
        return self.count >= _MIN_SLOW_REPORTS and self.last - self.first >= rules.slow_for.total_seconds()
