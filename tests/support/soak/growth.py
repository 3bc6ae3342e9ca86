"""Checks that nothing grows in a soak: the daemons, etcd's keys and the state folders."""

from __future__ import annotations

import os
import re
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from cw_snapshot.coordinator.records.operations import shared
from cw_snapshot.lab import agents
from cw_snapshot.lab.etcd import PREFIX
from cw_snapshot.snapshot.kernel import procfs
from tests.support.soak.soak import KEEP_OPERATIONS, Soak

_SLACK = {"MiB": 40, "descriptors": 16, "threads": 16}
"""How much a daemon may gain. It imports and connects on first use, and a follower may become the leader."""
_KEY_CAPS = {"operations": shared.KEPT + 3, ".deleted": 64}
"""By folder; docs/internals/cluster-store.md and operations.md. A job also keeps its two newest records."""
_FEW = 8
"""The cap of each other kind of key or file. There is one for each node, tree or job at most."""


class Growth:
    """:param start_seconds: a younger daemon may still be starting, so it is not measured."""

    def __init__(self, soak: Soak, start_seconds: float = 20) -> None:
        self._soak = soak
        self._start_seconds = start_seconds
        self._first: dict[tuple[int, int], dict[str, int]] = {}
        self.most_gained = Counter[str]()
        """The most that a daemon had gained in a check that passed."""

    def problems(self) -> list[str]:
        return [*self._grown_daemons(), *self._surplus_keys(), *self._surplus_files()]

    def _grown_daemons(self) -> Iterator[str]:
        lab = self._soak.lab
        pids = {f"runner {name}": process.pid for name, process in self._soak.runners.processes.items()}
        pids |= {f"the agent of {node.name}": agents.agent_pid(lab.folder, node) for node in lab.plan.members}
        for name, pid in pids.items():
            assert pid, f"{name} has ended by itself"
            starttime = procfs.read_stat(pid).starttime
            age = time.clock_gettime(time.CLOCK_BOOTTIME) - starttime / os.sysconf("SC_CLK_TCK")
            if age < self._start_seconds:
                continue
            status = procfs.status(pid)
            usage = {
                "MiB": procfs.status_bytes(status, "RssAnon", "VmSwap") >> 20,
                "descriptors": len(os.listdir(f"/proc/{pid}/fd")),
                "threads": int(status["Threads"]),
            }
            first = self._first.setdefault((pid, starttime), usage)
            for unit, slack in _SLACK.items():
                if usage[unit] > first[unit] + slack:
                    yield f"{name} has grown from {first[unit]} to {usage[unit]} {unit}"
                else:
                    self.most_gained[unit] = max(self.most_gained[unit], usage[unit] - first[unit])

    def _surplus_keys(self) -> Iterator[str]:
        keys = self._soak.lab.etcd.control("get", "--prefix", "--keys-only", f"{PREFIX}/").split()
        folders = Counter(_kind(key.removeprefix(f"{PREFIX}/").split("/")[0]) for key in keys)
        for folder, count in folders.items():
            if count > _KEY_CAPS.get(folder, _FEW):
                yield f"etcd has {count} keys in {folder}"

    def _surplus_files(self) -> Iterator[str]:
        soak = self._soak
        states = [soak.engine.state, *soak.lab.folder.glob("nodes/*")]
        states += [soak.runners.folder / name for name in soak.runners.processes]
        for state in states:
            for folder, folders, files in os.walk(state):
                place = Path(folder).relative_to(state)
                for kind, count in Counter(map(_kind, folders + files)).items():
                    if count > _file_cap(place, kind):
                        yield f"{folder} has {count} entries like {kind}"


def _kind(name: str) -> str:
    """Return a name without its ids, times and numbers."""
    return re.sub(r"\d{8}T\d{6}Z(-[a-z]+)?-[0-9a-f]{8}|[0-9a-f]{8,}|\d+", "*", name)


def _file_cap(folder: Path, kind: str) -> float:
    """Return how many entries of a kind a folder may have; docs/reference/limits.md."""
    if folder == Path("operations"):
        return KEEP_OPERATIONS + 4  # also the job's two newest, and those that run
    if folder == Path("moves"):
        return float("inf")  # the outcome of each migration stays for 90 days
    if folder.match("trees/*/jobs/train") and kind == "*":
        return float("inf")  # the logs of each incarnation stay until the job is removed
    return _FEW
