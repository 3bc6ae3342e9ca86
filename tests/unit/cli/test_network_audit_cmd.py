"""`network audit`: its findings, its time and its page. tests/lab/test_network_audit.py runs it on agents."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot._system.threads import in_daemon_thread
from cw_snapshot.cli.status_page.audit_page import headline, render
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.diagnostics.fabric import audit, audit_findings
from cw_snapshot.coordinator.diagnostics.fabric.audit import AuditTooShortError, NetworkAudit, require_time
from cw_snapshot.coordinator.diagnostics.fabric.plan import routed_networks
from cw_snapshot.coordinator.diagnostics.fabric.verdict import FabricFault, FabricLink, NetworkVerdict
from cw_snapshot.coordinator.diagnostics.links.bandwidth import round_seconds
from cw_snapshot.coordinator.diagnostics.links.rounds import NicUnderTest
from cw_snapshot.coordinator.node.monitoring import machine_checkup
from cw_snapshot.errors.versions import VersionDiffersError
from cw_snapshot.snapshot.findings import Finding, Severity

LINK = FabricLink("spine2", "leaf1", "switches", "10.0.0.1")
FINE = Finding("memory", Severity.OK, "9 MiB of memory")


def differences(*changes: dict[str, Any]) -> list[Finding]:
    """Each node has one NIC, in a subnet of its own."""
    usual = {"name": "eth0", "mtu": 9000, "speed": 400_000, "driver": "mlx5_core 24", "firmware": "28.1"}
    facts: Any = {
        NicUnderTest(f"n{number}", "eth0", f"10.0.{number}.1/31"): usual | change
        for number, change in enumerate(changes, 1)
    }
    return list(audit_findings.differences(routed_networks(list(facts)), facts))


def test_odd_nics_are_named_against_the_majority() -> None:
    found = differences({"mtu": 1500}, {"mtu": 1500, "speed": 200_000}, {}, {"firmware": ""}, {})
    assert [(one.code, one.evidence) for one in found if one.severity] == [
        ("nic-mtu", "eth0 of n[1-2]: 1500; the other 3: 9000"),
        ("nic-speed", "eth0 of n2: 200.0 Gbit/s; the other 4: 400.0 Gbit/s"),
        ("nic-firmware", "eth0 of n4: unknown; the other 4: 28.1"),
    ]
    assert found[-1].what == "the 5 NICs of eth0 have driver mlx5_core 24"


def test_without_a_majority_all_nics_are_named() -> None:
    assert differences({"driver": "ice 1"}, {})[0].evidence == "eth0 of n1: ice 1; eth0 of n2: mlx5_core 24"


def test_equal_problems_of_machines_are_one_finding() -> None:
    missing = Finding("nsenter", Severity.REFUSAL, "nsenter is missing", "", "install it")
    answers: Any = {f"n{number}": {"findings": [FINE.to_json(), missing.to_json()]} for number in (1, 2, 3)}
    answers |= {"n4": {"findings": [FINE.to_json()]}}
    answers["n5"] = VersionDiffersError(versions={"n5": "1"}, ours="2")
    old, problem, healthy = audit_findings.machines(answers)
    assert old.severity is Severity.WARNING and "the agent of n5 runs 1" in old.evidence
    assert problem == missing.at("n[1-3]")
    assert healthy.what == "doctor's checks pass on n4"


@pytest.mark.parametrize(
    ("program", "seconds", "why"),
    [("import time; time.sleep(60)", 0.1, "longer than 0.1 s"), ("raise OSError('no')", 60, "OSError: no")],
)
def test_checks_that_hang_or_crash_spare_the_agent(
    monkeypatch: pytest.MonkeyPatch, program: str, seconds: float, why: str
) -> None:
    monkeypatch.setattr(machine_checkup, "_PROGRAM", program)
    with pytest.raises(machine_checkup.MachineChecksError, match=why):
        machine_checkup.answer("n1", Settings(), {"seconds": seconds})


def verdict(faults: list[FabricFault], unknown: list[FabricLink]) -> NetworkVerdict:
    return NetworkVerdict(faults, [], 9, 16, 1000, 0.003, unknown, {}, {}, [], [])


def test_loss_fails_when_idle_and_warns_under_load() -> None:
    lossy = verdict([FabricFault(LINK, "loss", 0.1, "10 %")], [])
    assert [one.severity for one in audit_findings.idle(lossy, whole_cluster=True)] == [Severity.REFUSAL]
    assert [one.severity for one in audit_findings.loaded(lossy)] == [Severity.WARNING]


@pytest.mark.parametrize(("whole", "codes"), [(True, ["clear", "unknown-links"]), (False, ["clear"])])
def test_a_whole_cluster_passes_only_if_all_links_are_seen(whole: bool, codes: list[str]) -> None:
    assert [one.code for one in audit_findings.idle(verdict([], [LINK]), whole_cluster=whole)] == codes


@pytest.mark.parametrize("nodes", [2, 32, 256, 2048])
def test_the_time_that_a_refusal_names_suffices(nodes: int) -> None:
    rounds = 2 * (nodes - 1)
    with pytest.raises(AuditTooShortError) as refused:
        require_time(10, nodes, rounds)
    needed = refused.value.fields["needed"]
    require_time(needed, nodes, rounds)
    round_seconds(rounds, needed - min(needed * 0.6, 150))
    with pytest.raises(AuditTooShortError):
        require_time(needed - 1, nodes, rounds)


@pytest.fixture
def never() -> Iterator[threading.Event]:
    yield (event := threading.Event())
    event.set()


def test_a_step_that_hangs_is_not_checked(monkeypatch: pytest.MonkeyPatch, never: threading.Event) -> None:
    for source in (audit.Cluster, audit.ClusterFile):
        monkeypatch.setattr(source, "load", lambda _: None)
    settings = Settings(cluster=Path("cluster.json"))
    auditor = audit.NetworkAuditor(settings, ["n1", "n2"], "eth", 0, time.monotonic() - 30, 30, print)
    assert auditor._result(in_daemon_thread(never.wait), "idle") is None
    assert [(one.severity, one.evidence) for one in auditor._audit.all_findings] == [
        (Severity.WARNING, "the audit's time was up")
    ]


def test_the_page_begins_with_the_worst_and_escapes_what_nodes_say() -> None:
    found = NetworkAudit(["n1", "n2"], 0, {part: [FINE] for part in audit.PARTS})
    assert headline(found) == "All checks pass"
    found.findings["nics"] = [FINE, Finding("nic-driver", Severity.WARNING, "they differ", "<script>")]
    page = render(found).decode()
    assert '<h1 class="watch">1 warning</h1>' in page
    assert page.index("they differ") < page.index(FINE.what)
    assert "<script>" not in page
