"""What a file of /proc or /sys becomes on nodes of either cgroup version."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.kernel.cgroups import Hierarchy
from cw_snapshot.snapshot.kernel_files import open_files
from cw_snapshot.snapshot.kernel_files.cgroup_files import Groups
from cw_snapshot.snapshot.kernel_files.open_files import Held, Kind, kind_of
from cw_snapshot.snapshot.kernel_files.rules import Act, decide

TOP = "/sys/fs/cgroup"


def v1(group: str) -> Groups:
    mounted = [("cpu,cpuacct", {"rw", "cpu", "cpuacct"}), ("memory", {"rw", "memory"})]
    return Groups(
        tuple(Hierarchy(1, frozenset(names), "/", Path(TOP, at)) for at, names in mounted),
        (f"2:memory:{group}\n1:cpu,cpuacct:{group}\n0::/\n",),
    )


def v2(group: str, root: str = "/") -> Groups:
    return Groups((Hierarchy(2, frozenset(), root, Path(TOP)),), (f"0::{group}\n",))


@dataclass
class Node:
    groups: Groups = field(default_factory=Groups)
    files: dict[str, str] = field(default_factory=dict)
    privileged: bool = True
    denies: str = ""

    def why_missing(self, path: str) -> str:
        return "" if path in self.files else "missing"

    def why_denied(self, path: str, *, writes: bool) -> str:
        return self.denies

    def read(self, path: Path) -> str | None:
        return self.files.get(str(path))

    def device(self, kind: str, name: str) -> str:
        return f"/sys/devices/pci0000:80/{kind}/{name}"


CPU1 = {"cpu,cpuacct/n/cpu.cfs_quota_us": "250000\n", "cpu,cpuacct/n/cpu.cfs_period_us": "50000\n"}


@pytest.mark.parametrize(
    ("old", "name", "new", "files", "becomes"),
    [
        (v2("/j1/s"), "j1/s/cpu.max", v2("/j2/s"), {"j2/s/cpu.max": ""}, "j2/s/cpu.max"),
        (v2("/j1/s"), "j1/cpu.stat", v2("/a/j2/s"), {"a/j2/cpu.stat": ""}, "a/j2/cpu.stat"),
        (v2("/j1/s"), "cpu.stat", v2("/a/b/c"), {"cpu.stat": "", "a/cpu.stat": ""}, "cpu.stat"),
        (v2("/j1"), "j1/sub/cpu.stat", v2("/j2"), {"j2/sub/cpu.stat": ""}, "j2/sub/cpu.stat"),
        (v2("/j1"), "other/cpu.max", v2("/j2"), {"j2/cpu.max": "", "other/cpu.max": ""}, "other/cpu.max"),
        (v2("/pod", "/pod"), "cpu.max", v2("/j2"), {"j2/cpu.max": ""}, "j2/cpu.max"),
        (v2("/j1"), "j1/cpu.max", v2("/pod", "/pod"), {"cpu.max": ""}, "cpu.max"),
        (v2("/j1"), "j1/cpu.max", v2("/j2/s"), {"j2/cpu.max": ""}, "j2/cpu.max"),
        (v2("/j1"), "j1/cpu.max", v2("/"), {}, "=max 100000\n"),
        (v2("/j1"), "j1/cpu.max", v1("/n"), CPU1, "=250000 50000\n"),
        (v1("/j"), "cpu,cpuacct/j/cpu.cfs_quota_us", v2("/n"), {"n/cpu.max": "300 100\n"}, "=300\n"),
        (v1("/j"), "cpu,cpuacct/j/cpu.cfs_quota_us", v2("/n"), {"n/cpu.max": "max 100\n"}, "=-1\n"),
        (v1("/j"), "memory/j/memory.limit_in_bytes", v2("/n"), {"n/memory.max": "4096\n"}, "=4096\n"),
        (v1("/j"), "memory/j/memory.usage_in_bytes", v2("/n"), {"n/memory.current": ""}, "n/memory.current"),
        (v1("/j"), "memory/j/memory.stat", v2("/n"), {"n/memory.stat": ""}, None),
    ],
)
def test_a_file_of_a_group(
    old: Groups, name: str, new: Groups, files: dict[str, str], becomes: str | None
) -> None:
    path = f"{TOP}/{name}"
    (stored,) = open_files.of_metadata(
        open_files.to_metadata([Held(path, Kind.NODE, group=old.locate(path))])
    )
    decision = decide(stored, Node(new, {f"{TOP}/{at}": text for at, text in files.items()}))
    results = {
        Act.OPEN: decision.path.removeprefix(f"{TOP}/"),
        Act.CONSTANT: f"={decision.text}",
        Act.REFUSE: None,
    }
    assert results[decision.act] == becomes


def test_a_device_is_found_by_its_name() -> None:
    there = "/sys/devices/pci0000:80/net/eth0/statistics/rx_bytes"
    was = Held("/sys/devices/pci0000:00/0000:00:03.0/net/eth0/statistics/rx_bytes", Kind.NODE)
    assert decide(was, Node(files={there: ""})).path == there
    assert decide(was, Node()).act is Act.REFUSE


@pytest.mark.parametrize(
    ("file", "denies", "act"),
    [
        (Held("/proc/meminfo", Kind.NODE), "", Act.OPEN),
        (Held("/proc/kallsyms", Kind.NODE), "", Act.REOPEN),
        (Held("/proc/kallsyms", Kind.NODE, pinned=True), "", Act.CONSENT),
        (Held("/proc/1/environ", Kind.PROCESS), "", Act.REOPEN),
        (Held("/sys/devices/pci0/config", Kind.NODE), "", Act.REOPEN),
        (Held("/sys/fs/cgroup/cgroup.procs", Kind.NODE, writes=True), "", Act.REOPEN),
        (Held("/sys/firmware/dmi/tables/DMI", Kind.NODE), "no", Act.CONSENT),
        (Held("/sys/../etc/shadow", Kind.NODE), "", Act.REFUSE),
    ],
)
def test_root_lends_a_user_no_rights(file: Held, denies: str, act: Act) -> None:
    assert decide(file, Node(files={file.path: ""}, privileged=False, denies=denies)).act is act


WORDS = st.sampled_from(
    ["proc", "2", "3", "9", "task", "fdinfo", "net", "stat", "..", "", "\n", "²", "fs", "sys"]
)


@settings(derandomize=True, max_examples=200, deadline=None)
@given(st.sampled_from(["/proc/", "/sys/", f"{TOP}/"]), st.lists(WORDS, max_size=5))
def test_root_opens_nothing_unknown_for_a_user(top: str, words: list[str]) -> None:
    path = top + "/".join(words)
    file = Held(path, kind_of(path, {2: (2, 3)}, {2: {9}}), writes=True, group=v2("/2").locate(path))
    assert decide(file, Node(v2("/3"), {path: ""}, privileged=False)).act is not Act.OPEN
