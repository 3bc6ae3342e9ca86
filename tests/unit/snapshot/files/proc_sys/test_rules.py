"""What a file of /proc or /sys becomes on nodes of either cgroup version."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.files.proc_sys import open_files
from cw_snapshot.snapshot.files.proc_sys.cgroup_files import CgroupView
from cw_snapshot.snapshot.files.proc_sys.open_files import KernelFile, KernelFileKind, kind_of
from cw_snapshot.snapshot.files.proc_sys.rules import KernelFileAction, decide
from cw_snapshot.snapshot.kernel.cgroups import Hierarchy

TOP = "/sys/fs/cgroup"


def v1(group: str) -> CgroupView:
    mounted = [("cpu,cpuacct", {"rw", "cpu", "cpuacct"}), ("memory", {"rw", "memory"})]
    return CgroupView(
        tuple(Hierarchy(1, frozenset(names), "/", Path(TOP, at)) for at, names in mounted),
        (f"2:memory:{group}\n1:cpu,cpuacct:{group}\n0::/\n",),
    )


def v2(group: str, root: str = "/") -> CgroupView:
    return CgroupView((Hierarchy(2, frozenset(), root, Path(TOP)),), (f"0::{group}\n",))


@dataclass
class Node:
    groups: CgroupView = field(default_factory=CgroupView)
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
    old: CgroupView, name: str, new: CgroupView, files: dict[str, str], becomes: str | None
) -> None:
    path = f"{TOP}/{name}"
    (stored,) = open_files.from_metadata(
        open_files.to_metadata([KernelFile(path, KernelFileKind.NODE, group=old.locate(path))])
    )
    decision = decide(stored, Node(new, {f"{TOP}/{at}": text for at, text in files.items()}))
    results = {
        KernelFileAction.OPEN: decision.path.removeprefix(f"{TOP}/"),
        KernelFileAction.CONSTANT: f"={decision.text}",
        KernelFileAction.REFUSE: None,
    }
    assert results[decision.act] == becomes


def test_a_device_is_found_by_its_name() -> None:
    there = "/sys/devices/pci0000:80/net/eth0/statistics/rx_bytes"
    was = KernelFile("/sys/devices/pci0000:00/0000:00:03.0/net/eth0/statistics/rx_bytes", KernelFileKind.NODE)
    assert decide(was, Node(files={there: ""})).path == there
    assert decide(was, Node()).act is KernelFileAction.REFUSE


@pytest.mark.parametrize(
    ("file", "denies", "act"),
    [
        (KernelFile("/proc/meminfo", KernelFileKind.NODE), "", KernelFileAction.OPEN),
        (KernelFile("/proc/kallsyms", KernelFileKind.NODE), "", KernelFileAction.REOPEN),
        (KernelFile("/proc/kallsyms", KernelFileKind.NODE, pinned=True), "", KernelFileAction.CONSENT),
        (KernelFile("/proc/1/environ", KernelFileKind.PROCESS), "", KernelFileAction.REOPEN),
        (KernelFile("/sys/devices/pci0/config", KernelFileKind.NODE), "", KernelFileAction.REOPEN),
        (
            KernelFile("/sys/fs/cgroup/cgroup.procs", KernelFileKind.NODE, writes=True),
            "",
            KernelFileAction.REOPEN,
        ),
        (KernelFile("/sys/firmware/dmi/tables/DMI", KernelFileKind.NODE), "no", KernelFileAction.CONSENT),
        (KernelFile("/sys/../etc/shadow", KernelFileKind.NODE), "", KernelFileAction.REFUSE),
    ],
)
def test_root_lends_a_user_no_rights(file: KernelFile, denies: str, act: KernelFileAction) -> None:
    assert decide(file, Node(files={file.path: ""}, privileged=False, denies=denies)).act is act


WORDS = st.sampled_from(
    ["proc", "2", "3", "9", "task", "fdinfo", "net", "stat", "..", "", "\n", "²", "fs", "sys"]
)


@settings(derandomize=True, max_examples=200, deadline=None)
@given(st.sampled_from(["/proc/", "/sys/", f"{TOP}/"]), st.lists(WORDS, max_size=5))
def test_root_opens_nothing_unknown_for_a_user(top: str, words: list[str]) -> None:
    path = top + "/".join(words)
    file = KernelFile(path, kind_of(path, {2: (2, 3)}, {2: {9}}), writes=True, group=v2("/2").locate(path))
    assert decide(file, Node(v2("/3"), {path: ""}, privileged=False)).act is not KernelFileAction.OPEN
