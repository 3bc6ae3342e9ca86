"""Report how a job's ranks use their NICs, from the statistics of their net plugins.

A *lane* is one of a communicator's connections, over one NIC. A *rail* is an RDMA port.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.node.monitoring.plugin_replies import (
    NetCommunicatorStats,
    NetLaneStats,
    NetStats,
    ProcessNetStats,
    trimmed_reply,
)
from cw_snapshot.snapshot.gpu.nccl import plugin_control as net_control
from cw_snapshot.snapshot.kernel import tree

_TREE_SECONDS = 60
_TREE_BYTES = 64 << 20
"""The most bytes of net plugin statistics to collect from one tree, which can have any number of
processes.
"""


def of_processes(root: int) -> list[ProcessNetStats]:
    """Ask each process below `root` that uses our NCCL net plugin for its statistics."""
    processes: list[ProcessNetStats] = []
    deadline = time.monotonic() + _TREE_SECONDS
    bytes_left = _TREE_BYTES
    for member in tree.find(root).members:
        rank = rank_of(member.pid)
        if bytes_left < 0 or time.monotonic() > deadline:
            why = (
                f"Processes from {member.pid} on were not asked: "
                "earlier processes took too long or sent too much"
            )
            processes.append({"pid": member.pid, "rank": rank, **_silent(why)})
            break
        answer = stats_of(member.pid)
        if answer is not None:
            bytes_left -= len(json.dumps(answer))
            processes.append({"pid": member.pid, "rank": rank, **answer})
    return processes


def stats_of(pid: int) -> NetStats | None:
    """Return one process's statistics, or under `silent` why there are none; None without the plugin."""
    try:
        answer = net_control.request(pid, "stats")
        if answer is None:
            return None
        answer.pop("silent", None)  # only we may say that
        return trimmed_reply(answer, NetStats)
    except (net_control.PluginSilentError, net_control.PluginRefusedError) as error:
        return _silent(error.message)
    except ValueError:
        return _silent(f"What process {pid} sent is not the net plugin's statistics")


def _silent(why: str) -> NetStats:
    return {"silent": why, "nics": [], "communicators": []}


def rank_of(pid: int) -> int | None:
    """Return the variable RANK that a process started with, or None."""
    with suppress(OSError, ValueError):
        words = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
        for word in words:
            if word.startswith(b"RANK="):
                return int(word.removeprefix(b"RANK="))
    return None


@dataclass(frozen=True, slots=True)
class NicUse:
    """A process's traffic on one NIC, summed over all communicators."""

    node: str
    rank: int | None
    pid: int
    nic: str
    lanes: int
    lanes_up: int
    sent: int
    """Bytes that the process has sent on this NIC and that reached the peer. Data that was sent again counts
    once, here and in the field `received`.
    """
    received: int
    rtt_us: int
    """The longest round-trip time of the process's connections on this NIC, in microseconds."""
    failures: int
    """How many of the process's connections on this NIC were lost so far."""
    last_event: str
    last_event_s: int
    """Seconds since the latest event, such as a connect or a failure, of a connection on this NIC; -1 if
    there was none.
    """
    transport: str = "tcp"
    state: str = "up"
    """`disabled` by an operator; else the best state of its lanes: `up`, `standby` or `down`; or `unused`."""
    home: int = 0
    """With RDMA, the connections for which NCCL chose this rail."""
    away: int = 0
    """How many of the `home` connections do not use this rail now."""
    switches: int = 0
    """With RDMA, how often a connection has left this rail for another."""

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def uses(node: str, process: ProcessNetStats) -> list[NicUse]:
    """Return one process's traffic totals on each NIC."""
    lanes: dict[str, list[tuple[str, NetLaneStats]]] = {nic["nic"]: [] for nic in process["nics"]}
    for comm in process["communicators"]:
        for lane in comm["lanes"]:
            if lane["nic"]:
                lanes.setdefault(lane["nic"], []).append((comm["role"], lane))
    return [_use(node, process, nic, nic_lanes) for nic, nic_lanes in lanes.items()]


def _best_state(lane_states: set[str]) -> str:
    for state in ("up", "standby"):
        if state in lane_states:
            return state
    return "down" if lane_states else "unused"


def _use(node: str, process: ProcessNetStats, nic: str, lanes: list[tuple[str, NetLaneStats]]) -> NicUse:
    """Sum up a process's lanes on one NIC. Each lane comes with its communicator's role: send or receive."""

    def is_up_here(comm: NetCommunicatorStats) -> bool:
        return any(lane["nic"] == nic and lane["state"] == "up" for lane in comm["lanes"])

    events = [lane for _, lane in lanes if lane["last_event_s"] >= 0]
    # Among events in the same second, a failure is more informative than a success.
    last = min(
        events, key=lambda lane: (lane["last_event_s"], lane["last_event"] == "connected"), default=None
    )
    disabled = any(entry["nic"] == nic and entry.get("disabled") for entry in process["nics"])
    state = _best_state({lane["state"] for _, lane in lanes})
    home_comms = [comm for comm in process["communicators"] if comm.get("home") == nic]
    return NicUse(
        node=node,
        rank=process["rank"],
        pid=process["pid"],
        nic=nic,
        lanes=len(lanes),
        lanes_up=sum(lane["state"] == "up" for _, lane in lanes),
        sent=sum(lane["bytes"] for role, lane in lanes if role == "send"),
        received=sum(lane["bytes"] for role, lane in lanes if role == "receive"),
        rtt_us=max((lane["rtt_us"] for _, lane in lanes), default=0),
        failures=sum(lane["failures"] for _, lane in lanes),
        last_event=last["last_event"] if last else "",
        last_event_s=last["last_event_s"] if last else -1,
        transport=process.get("transport", "tcp"),
        state="disabled" if disabled else state,
        home=len(home_comms),
        away=sum(not is_up_here(comm) for comm in home_comms),
        switches=sum(lane.get("switches", 0) for _, lane in lanes),
    )


def rates(
    before: Iterable[NicUse], now: Iterable[NicUse], seconds: float
) -> dict[tuple[str, int, str], float]:
    """Return each process's traffic on each NIC between two readings, sent plus received, in bytes per
    second. The keys are (node, pid, NIC).
    """
    bytes_before = {(use.node, use.pid, use.nic): use.sent + use.received for use in before}
    bytes_per_second = {}
    for use in now:
        key = (use.node, use.pid, use.nic)
        if key in bytes_before:
            # The total can fall: when a communicator is closed, its bytes go with it.
            bytes_per_second[key] = max(0, use.sent + use.received - bytes_before[key]) / seconds
        else:
            bytes_per_second[key] = 0.0
    return bytes_per_second
