"""What a drill decides: which places are protected, which processes are a rank."""

from __future__ import annotations

import subprocess
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.admin.drill import run
from cw_snapshot.coordinator.admin.drill.isolation import paths_to_protect
from cw_snapshot.coordinator.admin.drill.progress_check import group_by_rank
from cw_snapshot.coordinator.admin.drill.run import (
    NoRoomForDrillError,
    check_free_memory,
    prefer_for_oom_kill,
)
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.snapshot.kernel import cgroups
from cw_snapshot.snapshot.kernel.cgroups import MemoryGroup
from cw_snapshot.snapshot.kernel.mounts import parse_mounts
from cw_snapshot.snapshot.kernel.tree import TreeProcess
from cw_snapshot.storage.format.commit import Commit

MOUNTS = b"""\
21 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw
22 21 0:20 / /proc rw - proc proc rw
23 21 0:21 / /dev rw - devtmpfs udev rw
24 23 0:22 / /dev/shm rw - tmpfs tmpfs rw
25 21 0:23 / /run rw - tmpfs tmpfs rw
26 21 8:2 / /data/my\\040disk rw master:3 - xfs /dev/sdb1 rw
27 21 8:3 / /data/my\\040disk rw - nfs4 host:/x rw
28 21 0:24 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw
"""


def test_what_is_protected() -> None:
    mounts = parse_mounts(MOUNTS)
    found = paths_to_protect(mounts, ["/data", "/dev", "/home", "/proc", "/run", "/sys"])
    assert found == ["/data", "/data/my disk", "/home", "/run"]


def test_a_drill_takes_no_memory_from_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is refused where they might be short of it, and would be killed before them."""
    group = MemoryGroup("/job", 1000 << 20, 500 << 20, reclaimable=0, oom_kills=0, kills_all=False)
    monkeypatch.setattr(cgroups, "memory_of", lambda _: [group])
    for needed, fits in ((300 << 20, True), (450 << 20, False)):
        commit = Commit(
            "a", "S", 0, datetime.now(UTC), (), summary={"take": {"pages": {"seen_bytes": needed}}}
        )
        with nullcontext() if fits else pytest.raises(NoRoomForDrillError, match="450 MiB"):
            check_free_memory(commit)
    with subprocess.Popen(["sleep", "600"]) as process:
        prefer_for_oom_kill([process.pid])
        assert Path(f"/proc/{process.pid}/oom_score_adj").read_text() == "1000\n"
        process.kill()


@pytest.mark.parametrize("on_nodes", [False, True])
def test_a_drill_restores_without_the_cluster_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, on_nodes: bool
) -> None:
    """That file may name a store, to which a restore publishes its operation."""
    for name in ("check_free_memory", "prefer_for_oom_kill", "isolate_files", "enter_empty_network"):
        monkeypatch.setattr(run, name, lambda *_: {})
    monkeypatch.setattr(run, "set_up_loopback", lambda _: None)
    monkeypatch.setattr(run, "is_of_cluster", lambda _: on_nodes)
    monkeypatch.setattr(run, "restore_on_lab" if on_nodes else "_restore_here", restore := Mock())
    restore.side_effect = InterruptedError
    commit = Commit("a", "S", 0, datetime.now(UTC), ())
    with pytest.raises(InterruptedError):
        run._drill(commit, Mock(), Settings(tmp_path, cluster=tmp_path / "cluster.json"), timedelta(), Mock())
    assert restore.call_args.args[2].cluster is None


def test_processes_of_ranks() -> None:
    launcher, first, loader, second = (TreeProcess(pid, pid) for pid in range(4))
    found = group_by_rank([launcher, first, loader, second], {first: 0, loader: 0, second: 1}.get)
    assert found == {0: [first, loader], 1: [second]}
    assert list(group_by_rank([launcher, second], lambda _: None)) == [None]
