"""Which jobs would lose their net plugin, or connect late, after a take."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cw_snapshot.coordinator.node.phases.refusals import remaining_refusals
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.gpu.environment import for_snapshots
from cw_snapshot.snapshot.gpu.nccl.status import NEWER_FIELDS, NcclStatus
from cw_snapshot.snapshot.preflight.gpu import nccl_findings, nccl_settings

MAPS = """import mmap, sys
kept = [mmap.mmap(file.fileno(), 0) for file in [open(name, "r+b") for name in sys.argv[1:]]]
print(flush=True), sys.stdin.read()"""
NAMED = {"NCCL_NET_PLUGIN": "ofi"}


@contextmanager
def rank(folder: Path, release: str, plugin: str, variables: dict[str, str]) -> Iterator[NcclStatus]:
    """A process that has these files mapped, and its status."""
    files = [folder / name for name in ("libnccl.so.2", plugin) if name]
    for file in files:
        file.write_text("a library")
    command, pipe = [sys.executable, "-IS", "-c", MAPS, *map(str, files)], subprocess.PIPE
    with subprocess.Popen(command, env=variables, stdin=pipe, stdout=pipe) as process:
        assert process.stdout and process.stdout.readline()
        number = int("{}{:02}{:02}".format(*map(int, release.split("."))))
        first_fields = {"pid": process.pid, "verbs": False, "refusals": [], "comms": [{"size": 2}]}
        yield first_fields | {"connects": True, "release": number, "settings": variables, "address": ""}


def codes(status: NcclStatus) -> list[str]:
    found = nccl_findings.before_teardown([], [status])
    return [finding.code for finding in found if finding.code != "nccl-environment"]


@pytest.mark.parametrize(
    ("release", "plugin", "variables", "lost"),
    [
        ("2.29.7", "libnccl-net-ofi.so", NAMED, True),
        ("2.28.3", "own.so.1", {"NCCL_NET_PLUGIN": "none.so,/opt/own.so"}, True),
        ("2.29.7", "libnccl-net-ofi.so", NAMED | {"NCCL_NET_PLUGIN_REF_COUNT": "0"}, True),
        ("2.27.7", "libnccl-net-ofi.so", NAMED | {"NCCL_NET_PLUGIN_REF_COUNT": "0"}, True),
        ("2.29.7", "libnccl-net-ofi.so", NAMED | for_snapshots("job", 0, {}), False),
        ("2.27.7", "libnccl-net-ofi.so", NAMED, False),
        ("2.30.3", "libnccl-net-ofi.so", NAMED, False),
        ("2.29.7", "", NAMED, False),
        ("2.29.7", "libnccl-net.so", {}, False),
        ("2.29.7", "libnccl-net.so", {"NCCL_NET_PLUGIN": "libnccl-net.so"}, False),
        ("2.29.7", "libnccl-net-cwsnap.so", {"NCCL_PROFILER_PLUGIN": "libnccl-net-cwsnap.so"}, False),
    ],
)
def test_who_would_lose_a_plugin(
    tmp_path: Path, release: str, plugin: str, variables: dict[str, str], lost: bool
) -> None:
    with rank(tmp_path, release, plugin, variables) as status:
        assert ("nccl-plugin" in codes(status)) == lost


def test_a_plugin_that_was_named_after_the_start(tmp_path: Path) -> None:
    with rank(tmp_path, "2.29.7", "libnccl-net-ofi.so", {}) as status:
        assert "nccl-plugin" in codes(status | {"settings": NAMED})


def test_who_would_connect_late(tmp_path: Path) -> None:
    with rank(tmp_path, "2.30.7", "", {}) as status:
        assert codes(status) == ["nccl-connect"]
        assert not codes(status | {"settings": for_snapshots("job", 0, {})})
        assert not codes(status | {"comms": [{"size": 1}]})


def test_a_library_that_reports_too_little_is_refused_even_with_force(tmp_path: Path) -> None:
    with rank(tmp_path, "2.30.7", "", for_snapshots("job", 0, {})) as status:
        outdated = {name: value for name, value in status.items() if name not in NEWER_FIELDS}
        [refusal] = remaining_refusals(nccl_findings.before_teardown([], [status, outdated]), force=True)
    assert "libcwnccl.so is too old" in refusal.what and "start the job again" in refusal.fix


def test_a_start_warns_of_a_plugin_that_may_be_lost() -> None:
    assert [one.code for one in nccl_settings.start_findings(NAMED | {"NCCL_NET_PLUGIN_REF_COUNT": "0"})] == [
        "nccl-plugin"
    ]
    for healthy in ({}, {"NCCL_NET_PLUGIN": "none"}, NAMED | for_snapshots("job", 0, {})):
        assert not list(nccl_settings.start_findings(healthy))


@pytest.mark.parametrize(
    ("at_start", "as_read", "severity"),
    [
        ({}, {}, None),
        ({}, {"NCCL_NVLS_ENABLE": "2"}, Severity.REFUSAL),
        ({}, {"NCCL_CUMEM_HOST_ENABLE": ""}, Severity.REFUSAL),
        ({}, {"NCCL_NVLS_ENABLE": "off"}, Severity.REFUSAL),
        ({}, {"NCCL_HOSTID": ""}, Severity.WARNING),
        ({"NCCL_NVLS_ENABLE": "1"}, {"NCCL_NVLS_ENABLE": " 00"}, None),
    ],
)
def test_variables_are_judged_as_nccl_has_read_them(
    tmp_path: Path, at_start: dict[str, str], as_read: dict[str, str], severity: Severity | None
) -> None:
    usual = for_snapshots("job", 0, {})
    with rank(tmp_path, "2.30.7", "", usual | at_start) as status:
        status["settings"] = usual | as_read
        stale = Finding("nccl-environment", Severity.WARNING, "by /proc", pid=status["pid"])
        found = nccl_findings.before_teardown([stale], [status])
    assert [one.severity for one in found if one.code == "nccl-environment"] == (
        [severity] if severity else []
    )
