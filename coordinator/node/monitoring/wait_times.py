"""Report how long a tree's processes have waited in NCCL, from their profiler and net plugins."""

from __future__ import annotations

import json
import os
import time
from contextlib import suppress

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.monitoring.nic_usage import rank_of
from cw_snapshot.coordinator.node.monitoring.plugin_replies import trimmed_reply
from cw_snapshot.coordinator.protocol.messages.topics import (
    CommunicatorWaits,
    LaneWaits,
    PluginWaits,
    ProcessWaits,
    WaitsAnswer,
    WaitsQuestion,
)
from cw_snapshot.coordinator.records.jobs.local import tree_store
from cw_snapshot.snapshot.gpu.nccl import plugin_control
from cw_snapshot.snapshot.kernel import procfs, tree

_TREE_SECONDS = 8
_TREE_BYTES = 3 << 20


def of_tree(_node: str, settings: Settings, question: WaitsQuestion) -> WaitsAnswer:
    """Answer the coordinator's question `waits`: how long each process of one tree has recently waited in
    NCCL.
    """
    record = tree_store(settings.state_dir, question["tree"]).running(question["job"])
    return of_processes(record.root_pid, question["seconds"])


def of_processes(root: int, seconds: float) -> WaitsAnswer:
    """Return how long each process below `root` has waited in NCCL during the last `seconds`, for those that
    use our profiler or net plugin.

    If one of them gives no valid reply, the result holds only the reason (docs/internals/probes.md).
    """
    return of_pids([member.pid for member in tree.find(root).members], seconds)


def of_pids(pids: list[int], seconds: float) -> WaitsAnswer:
    """As :func:`of_processes`, for these processes."""
    processes: list[ProcessWaits] = []
    deadline = time.monotonic() + _TREE_SECONDS
    bytes_left = _TREE_BYTES
    for pid in pids:
        try:
            replies = _ask(pid, seconds)
        except procfs.ProcessGoneError:
            continue
        except plugin_control.PluginSilentError:
            return {"silent": f"process {pid} does not answer; it may be stopped"}
        except ValueError:
            return {"silent": f"what process {pid} sent is not a plugin's reply"}
        bytes_left -= len(json.dumps(replies))
        if bytes_left < 0 or time.monotonic() > deadline:
            return {"silent": "the processes took too long or sent too much"}
        if replies:
            processes.append({"pid": pid, "rank": rank_of(pid), **replies})
    return {"processes": processes}


def _ask(pid: int, seconds: float) -> PluginWaits:
    # A restored or migrated process remembers waits from another node. Its start time is that of its arrival.
    started = procfs.read_stat(pid).starttime / os.sysconf("SC_CLK_TCK")
    seconds = max(0.0, min(seconds, time.clock_gettime(time.CLOCK_BOOTTIME) - started))
    waits: PluginWaits = {}
    command = f"waits {int(seconds * 1000)}"
    with suppress(plugin_control.PluginRefusedError):
        reply = plugin_control.request(pid, command, kind="profiler")
        if reply is not None:
            waits["communicators"] = trimmed_reply(reply.get("communicators"), list[CommunicatorWaits])
    with suppress(plugin_control.PluginRefusedError):  # the net plugin of an older release
        reply = plugin_control.request(pid, command, kind="net")
        if reply is not None:
            waits["lanes"] = trimmed_reply(reply.get("lanes"), list[LaneWaits])
    return waits
