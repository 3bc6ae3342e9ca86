"""How `doctor` sums up."""

from __future__ import annotations

import json
import resource
from pathlib import Path

import pytest

from cw_snapshot.cli import doctor_cmd
from cw_snapshot.cli.doctor_cmd import as_finding, exit_code
from cw_snapshot.coordinator.node.phases.cleanup import Leftover
from cw_snapshot.errors import ExitCode
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.preflight.machine import rdma_checks
from cw_snapshot.snapshot.process.guard import JobHarmedError
from tests.support.cli.fixtures import Run


def finding(severity: Severity) -> Finding:
    return Finding("code", severity, "what")


def test_the_worst_decides() -> None:
    ok, warning, refusal = (finding(s) for s in (Severity.OK, Severity.WARNING, Severity.REFUSAL))
    assert exit_code([ok]) is ExitCode.OK
    assert exit_code([warning, ok]) is ExitCode.WARNINGS
    assert exit_code([ok, refusal, warning]) is ExitCode.FAILURES


def test_leftovers() -> None:
    leftover = Leftover("a shadow", "pid 7", lambda: None)
    assert as_finding(leftover, removed=True).severity is Severity.OK
    left = as_finding(leftover, removed=False)
    assert left.severity is Severity.WARNING
    assert "--fix" in left.fix


def test_harm_to_one_job_keeps_no_other_from_going_on(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    removed: list[str] = []

    def harmed() -> None:
        raise JobHarmedError(evidence=["pid 8 is in repair mode"])

    left = [Leftover("one", "folder 1", harmed), Leftover("other", "folder 2", lambda: removed.append("2"))]
    monkeypatch.setattr("cw_snapshot.snapshot.preflight.machine.machine_checks.all_checks", list)
    monkeypatch.setattr(doctor_cmd, "find_leftovers", lambda: left)
    done = run("doctor", "--fix", "--json")
    assert (done.code, removed) == (ExitCode.FAILURES, ["2"])
    assert "pid 8" in done.json["findings"][1]["evidence"]


def test_the_settings_are_checked(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def checked(*options: str) -> dict[str, tuple[str, str]]:
        findings = run("doctor", "--json", "--repo", str(tmp_path / "new"), *options).json["findings"]
        return {one["code"]: (one["severity"], one["what"]) for one in findings}

    monkeypatch.setattr("cw_snapshot.snapshot.preflight.machine.machine_checks.all_checks", list)
    monkeypatch.setattr(doctor_cmd, "find_leftovers", list)
    assert checked() == {"repository": ("warning", f"There is no repository at {tmp_path}/new.")}
    for name in ("key", "other"):
        (tmp_path / name).write_bytes(name.encode() * 32)
        (tmp_path / name).chmod(0o600)
    run("repo", "init", "--encrypt", "--repo", str(tmp_path / "new"), "--key-file", str(tmp_path / "key"))
    assert checked("--key-file", str(tmp_path / "key"))["repository"][0] == "ok"
    assert checked("--key-file", str(tmp_path / "other"))["repository"][0] == "refusal"
    assert "will ask" in checked()["repository"][1]
    monkeypatch.setenv("CW_SNAPSHOT_CLUSTER", str(tmp_path / "nodes.json"))
    severity, what = checked()["cluster-file"]
    assert severity == "refusal" and "nodes.json" in what


def test_only_a_cluster_needs_a_configured_repository(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cw_snapshot.snapshot.preflight.machine.machine_checks.all_checks", list)
    monkeypatch.setattr("cw_snapshot.coordinator.diagnostics.settings_checks.check_cluster", lambda _: [])
    monkeypatch.setattr(doctor_cmd, "find_leftovers", list)
    monkeypatch.delenv("CW_SNAPSHOT_REPOSITORY")
    assert run("doctor").code == ExitCode.OK
    done = run("doctor", "--cluster", str(tmp_path / "cluster.json"))
    assert done.code == ExitCode.WARNINGS and "repo init" in done.out


def test_mistakes_in_the_cluster_file_are_findings(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cw_snapshot.snapshot.preflight.machine.machine_checks.all_checks", list)
    monkeypatch.setattr(doctor_cmd, "find_leftovers", list)
    files = dict.fromkeys(("authority", "certificate", "key"), "missing")
    file = tmp_path / "cluster.json"
    file.write_text(json.dumps({"schema": "cw-snapshot/cluster/1", **files, "nodes": {}, "spare": []}))
    found = run("doctor", "--json", "--cluster", str(file)).json["findings"]
    bad = {one["code"]: one for one in found if one["severity"] != "ok"}
    assert "is spares meant?" in bad["cluster-file"]["evidence"] and "missing" in bad["certificates"]["what"]


def test_rdma_is_suggested_and_warned_of_only_once_chosen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def found() -> dict[str, Severity]:
        return {one.code: one.severity for one in rdma_checks.check_transport()}

    monkeypatch.setenv("SYSFS_PATH", str(tmp_path))
    monkeypatch.setattr(rdma_checks, "_LIBRARY", "libc.so.6")
    monkeypatch.setattr(resource, "getrlimit", lambda _: (resource.RLIM_INFINITY,) * 2)
    assert not found()
    for value in ("RDMA", "ib", "rdma ", "rdma"):
        monkeypatch.setenv("CWSNAP_NET_TRANSPORT", value)
        assert found() == {"rdma": Severity.WARNING}
    for port, gain in (("1", "needs a second port"), ("2", "survives dead links")):
        (tmp_path / "class/infiniband/mlx5_0/ports" / port).mkdir(parents=True)
        (healthy,) = rdma_checks.check_transport()
        assert gain in healthy.what
    assert healthy.severity is Severity.OK
    assert "mlx5_0, mlx5_0:2" in healthy.what and "No real NIC" in healthy.what
    monkeypatch.setattr(rdma_checks, "_LIBRARY", str(tmp_path / "missing.so"))
    monkeypatch.setattr(resource, "getrlimit", lambda _: (8 << 20,) * 2)
    assert found() == {
        "rdma": Severity.OK,
        "rdma-library": Severity.WARNING,
        "rdma-memlock": Severity.WARNING,
    }
    monkeypatch.delenv("CWSNAP_NET_TRANSPORT")
    assert found() == dict.fromkeys(("rdma", "rdma-library", "rdma-memlock"), Severity.OK)
