"""AppArmor and SELinux, on a folder that shows what their kernels would."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from cw_snapshot.snapshot.containers import namespaces
from cw_snapshot.snapshot.kernel.access import lsm
from cw_snapshot.snapshot.preflight.machine.label_findings import of_container, of_machine

POD = os.getpid() + 1
PROFILE = "cri-containerd.apparmor.d"
CONTEXT, AGENT = "system_u:system_r:container_t:s0:c1,c2", "system_u:system_r:spc_t:s0"
SECURITYFS, SELINUXFS, CONFIG = "sys/kernel/security/apparmor", "sys/fs/selinux/enforce", "etc/selinux/config"


def show(root: Path, file: str, ours: str | None, theirs: str, *others: str) -> None:
    files = {f"proc/{pid}/attr/{file}": ours for pid in ("self", os.getpid())}
    files |= {f"proc/{POD}/attr/{file}": theirs, **dict.fromkeys(others, "")}
    files["proc/filesystems"] = "nodev\tselinuxfs\n" if ":" in theirs else "nodev\tsmackfs\n"
    for name, text in files.items():
        if text is not None:
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(lsm, "_ROOT", tmp_path)
    monkeypatch.setattr(namespaces, "running_in_container", lambda: False)
    return tmp_path


@pytest.mark.parametrize(
    ("file", "ours", "theirs", "mounted", "evidence", "machine"),
    [
        ("apparmor/current", "unconfined\n", f"{PROFILE} (enforce)\n", [SECURITYFS], "", "OK"),
        (
            "apparmor/current",
            "unconfined\n",
            f"{PROFILE} (enforce)\n",
            [],
            f"{PROFILE}; securityfs",
            "REFUSAL",
        ),
        ("apparmor/current", "unconfined\n", "unconfined\n", [], "", "REFUSAL"),
        ("current", f"{AGENT}\0", f"{CONTEXT}\0", [SELINUXFS, CONFIG], "", "OK"),
        ("current", f"{AGENT}\0", f"{CONTEXT}\0", [CONFIG], f"{CONTEXT}; selinuxfs", "WARNING"),
        ("current", f"{AGENT}\0", f"{CONTEXT}\0", [SELINUXFS], f"{CONTEXT}; /etc/selinux/config", "WARNING"),
        ("current", f"{AGENT}\0", f"{AGENT}\0", [], "", "WARNING"),
        ("current", "_", "tenant", [SECURITYFS], "tenant; criu knows only", "WARNING"),
        ("current", "kernel\0", "kernel\0", [], "", None),
        ("current", None, f"{PROFILE} (enforce)\n", [], "", None),
    ],
)
def test_what_criu_can_set(
    root: Path,
    file: str,
    ours: str | None,
    theirs: str,
    mounted: list[str],
    evidence: str,
    machine: str | None,
) -> None:
    show(root, file, ours, theirs, *mounted)
    found = of_container(POD)
    assert [one.evidence[: len(evidence)] for one in found] == [evidence] * bool(evidence)
    assert [one.severity.name for one in of_machine()] == [machine] * bool(machine)


def test_only_our_own_label_is_left_to_inheritance(root: Path) -> None:
    show(root, "current", AGENT, CONTEXT)
    assert lsm.must_inherit(lsm.label_of(os.getpid())) and not lsm.must_inherit(lsm.label_of(POD))
    show(root, "current", AGENT, CONTEXT, SELINUXFS, CONFIG)
    assert not lsm.must_inherit(lsm.label_of(os.getpid()))


def test_a_label_that_cannot_be_read_is_not_taken_for_none(root: Path) -> None:
    show(root, "apparmor/current", "unconfined\n", PROFILE)
    (file := root / f"proc/{POD}/attr/apparmor/current").unlink()
    file.mkdir()
    with pytest.raises(IsADirectoryError):
        lsm.label_of(POD)
