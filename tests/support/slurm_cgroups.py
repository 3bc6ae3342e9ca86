"""Keeps the cgroups of a Slurm of our own below the cgroup of its yard, in either version.

Slurm names its groups only after nodes and jobs. It would share them with the Slurm of another test, or with
an installed one whose node has the same name. On cgroup v2 they would also be in systemd's system.slice.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from tests.support.containers.yard import CGROUPS, UNIFIED, Yard

_SLICE = b"system.slice"
LIMITS = "ConstrainRAMSpace=yes\nConstrainDevices=yes\n"
"""Lines for cgroup.conf."""


def confine(yard: Yard, plugins: Path, nodes: Iterable[str]) -> str:
    """Make the groups, and return the text of cgroup.conf.

    :param plugins: the folder with this Slurm's own copy of its plugins.
    """
    return _confine_v2(yard, plugins, nodes) if UNIFIED else _confine_v1(yard)


def can_measure() -> bool:
    """Whether Slurm can measure its jobs. We enable no controller for the whole machine."""
    return not UNIFIED or {"cpu", "memory"} <= set((CGROUPS / "cgroup.subtree_control").read_text().split())


def _confine_v1(yard: Yard) -> str:
    """Give Slurm links to the yard's groups in place of the hierarchies' mount points.

    Slurm then can't tell a pid's job, which `scontrol pidinfo` and pam_slurm_adopt ask. We use neither.
    """
    links = yard.folder / "cgroup"
    links.mkdir()
    for controller in ("freezer", "cpuacct", "memory", "devices"):
        if (CGROUPS / controller).is_dir():
            (CGROUPS / controller / yard.name).mkdir(exist_ok=True)
            (links / controller).symlink_to(CGROUPS / controller / yard.name)
    return f"CgroupPlugin=cgroup/v1\nCgroupMountpoint={links}\n"


def _confine_v2(yard: Yard, plugins: Path, nodes: Iterable[str]) -> str:
    """Replace the slice's name in the plugin, since Slurm 22.05 to 24.11 have no setting for it.

    A cgroup namespace would also do, but then the jobs would be in other namespaces than on a real node.
    """
    plugin = plugins / "cgroup_v2.so"
    assert plugin.exists(), (
        "this machine has only cgroup v2, which its distribution's Slurm can't use: that needs 22.05. "
        "Use Debian 12 or Ubuntu 24.04, or boot with systemd.unified_cgroup_hierarchy=0"
    )
    code = plugin.read_bytes()
    assert _SLICE in code and len(yard.name) == len(_SLICE), f"can't rename the slice in {plugin}"
    plugin.write_bytes(code.replace(_SLICE, yard.name.encode()))

    top = CGROUPS / yard.name
    top.mkdir(exist_ok=True)
    for controller in (top / "cgroup.controllers").read_text().split():
        (top / "cgroup.subtree_control").write_text(f"+{controller}")
    # slurmd asks systemd for its scope only if that does not exist. IgnoreSystemd would keep it from asking
    # too, but with that 22.05 enables controllers for the whole machine (src/plugins/cgroup/v2/cgroup_v2.c).
    for node in nodes:
        (top / f"{node}_slurmstepd.scope").mkdir()
    return "CgroupPlugin=cgroup/v2\n"
