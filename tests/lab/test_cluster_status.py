"""`cluster status`, `ps`, `cluster nodes`, the page and the metrics agree, in an outage and after it."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

import cw_snapshot as cw
from cw_snapshot.coordinator.admin.status.node_metrics import NodeMetrics, read_nodes
from cw_snapshot.coordinator.config.settings import Settings

pytestmark = [pytest.mark.lab, pytest.mark.root]


def lines(done):
    return [" ".join(line.split()) for line in done.out.splitlines()]


@pytest.mark.quick("cluster-status")
def test_a_node_dies_and_the_last_spare_is_used(engine, make_lab):
    lab = make_lab(nodes=3, nics=1)
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
    engine.ok("run", "--job-id", "train", "--nodes", "n1,n2", "--", "sleep", "1000")
    engine.ok("take", "train")
    healthy = engine.ok("cluster", "status")
    assert {"n[1-2] up job train", "n3 up free spare"} <= set(lines(healthy))

    engine.ok("lab", "kill", "--lab", lab.plan.name, "n2")
    status = lines(engine.ok("cluster", "status"))
    assert status[0].startswith("1 job is down")
    assert {"job train is down: n2 is off", "cw-snapshot recover train"} <= set(status)
    listed = engine.ok("ps")
    assert lines(listed)[1].startswith("train down")
    assert "job train is down: n2 is off" in listed.err and "unknown" not in listed.err

    engine.ok("recover", "train")
    found = engine.ok("cluster", "status", "--json").json
    conditions = {"n1": "up", "n2": "off", "n3": "up"}
    assert (found["down"], found["free_spares"]) == ([], [])
    assert [(job["state"], job["nodes"]) for job in found["jobs"]] == [("running", ["n1", "n3"])]
    for nodes in (found["nodes"], engine.ok("cluster", "nodes", "--json").json["nodes"]):
        assert {node["node"]: node["condition"] for node in nodes} == conditions
        assert not any(node["free_spare"] for node in nodes)
    assert lines(engine.ok("ps"))[1].startswith("train running")
    page = engine.ok("status-page", "--output", "-").out
    assert "2 of 3 answer" in page and "none free" in page
    assert "Failures survived" in page
    saved = engine.ok("cluster", "savings", "--restart-time", "1h", "--json").json
    ((job, nodes, lost),) = [(one["job"], one["nodes"], one["lost_seconds"]) for one in saved["recoveries"]]
    assert (job, nodes, lost > 0) == ("train", 2, True)
    assert saved["node_hours_saved"] == pytest.approx(2, abs=0.1)
    assert engine.ok("cluster", "savings").out.startswith("1 failure survived since")
    settings = Settings(engine.state, cluster=lab.cluster_file)
    metrics = NodeMetrics(lambda: read_nodes(settings), lambda: True, print)
    metrics.renew()
    zeros = [(s.name, s.labels) for family in metrics.families() for s in family.samples if not s.value]
    assert zeros == [("cw_snapshot_node_up", {"node": "n2"}), ("cw_snapshot_free_spares", {})]


@pytest.fixture
def promtool(tmp_path):
    """Debian's promtool, unpacked: installing its package would start Prometheus."""
    download = ["apt-get", "-qq", "-o", "APT::Sandbox::User=root", "download"]
    for package in ("promtool", "prometheus"):  # Debian 12 has only the second
        if subprocess.run([*download, package], cwd=tmp_path, check=False).returncode == 0:
            break
    subprocess.run(["dpkg-deb", "-x", *tmp_path.glob("*.deb"), tmp_path / "debian"], check=True)
    return tmp_path / "debian/usr/bin/promtool"


def assert_alerts(promtool, metrics, expected, *, is_healed=True):
    """Let Prometheus evaluate the shipped rules on ten minutes of these metrics."""
    metrics.renew()
    series = [{"series": 'cw_snapshot_recovery_tries_left{job_id="train"}', "values": "2+0x10"}] * is_healed
    for sample in (sample for family in metrics.families() for sample in family.samples):
        labels = ",".join(f'{name}="{value}"' for name, value in sample.labels.items())
        series.append({"series": f"{sample.name}{{{labels}}}", "values": f"{sample.value:d}+0x10"})
    firing = 'count by (alertname, node) (ALERTS{alertstate="firing", alertname=~"Node.*|NoFreeSpare"})'
    samples = [{"labels": labels, "value": 1} for labels in expected]
    checks = [{"expr": firing, "eval_time": "10m", "exp_samples": samples}]
    run_rules(promtool, series, checks)


def run_rules(promtool, series, checks):
    rules = Path(__file__).parents[2] / "deploy/prometheus-alerts.yaml"
    test = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    file = promtool.with_name("alerts.json")
    file.write_text(json.dumps({"rule_files": [str(rules)], "tests": [test]}))
    subprocess.run([promtool, "test", "rules", file], check=True)


@pytest.mark.slow
def test_an_outcome_alerts_for_an_hour_also_if_the_leader_has_changed_meanwhile(promtool):
    outcomes = [("not-saved", "late"), ("harmed", "take-failed"), ("started-anew", "changed")]
    metric = "cw_snapshot_job_outcomes_total"
    harmless = [("saved", "preemption"), ("started-anew", "own-checkpoint")]
    series = [
        {
            "series": f'{metric}{{outcome="{outcome}",cause="{cause}",instance="{leader}"}}',
            "values": values,
        }
        for outcome, cause in outcomes + harmless
        for leader, values in (("first", "7+0x10 stale"), ("second", "_x13 8+0x99"))
    ]
    samples = [
        {"labels": f'{{alertname="{name}"}}', "value": 1}
        for name in ("JobsNotSaved", "JobHarmed", "SavedWorkLost")
    ]
    checks = [
        {
            "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
            "eval_time": at,
            "exp_samples": expected,
        }
        for at, expected in (("9m", []), ("20m", samples), ("80m", []))
    ]
    run_rules(promtool, series, checks)


@pytest.mark.slow
def test_both_alerts_fire_once_a_node_is_dead_and_the_last_spare_is_used(engine, make_lab, promtool):
    lab = make_lab(nodes=3, nics=1)
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
    settings = Settings(engine.state, cluster=lab.cluster_file)
    metrics = NodeMetrics(lambda: read_nodes(settings), lambda: True, print)
    engine.ok("run", "--job-id", "train", "--nodes", "n1,n2", "--", "sleep", "1000")
    engine.ok("take", "train")
    assert_alerts(promtool, metrics, [])
    engine.ok("lab", "kill", "--lab", lab.plan.name, "n2")
    engine.ok("recover", "train")
    assert_alerts(promtool, metrics, ['{alertname="NodeDown", node="n2"}', '{alertname="NoFreeSpare"}'])
    assert_alerts(promtool, metrics, ['{alertname="NodeDown", node="n2"}'], is_healed=False)


@pytest.mark.slow
def test_the_plan_of_a_restore_has_the_notes_of_its_run(engine, make_lab):
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(make_lab(nodes=3, nics=1).cluster_file)
    # A restore names the new entries in the job's folder, so the state directory must not lie there.
    (engine.folder / "job").mkdir()
    engine.ok("run", "--job-id", "train", "--nodes", "n1,n2", "--", "env", "-C", "job", "sleep", "1000")
    engine.ok("take", "train", "--stop")
    words = ("restore", "latest:train", "--nodes", "n2,n3")
    planned = engine.ok(*words, "--plan").err.splitlines()
    notes = [line for line in engine.ok(*words).err.splitlines() if line.startswith("note:")]
    assert notes and set(notes) <= set(planned)


@pytest.mark.slow
def test_a_control_plane_uses_the_python_api(engine, make_lab, monkeypatch):
    lab = make_lab(nodes=4, nics=1)
    where = {"state_dir": engine.state, "repository": engine.repository, "cluster": lab.cluster_file}
    (work := engine.folder / "work").mkdir()
    monkeypatch.chdir(work)
    monkeypatch.delenv("OPENBLAS_NUM_THREADS", raising=False)
    command = ["sh", "-c", "echo limit=$OPENBLAS_NUM_THREADS >limit; exec sleep 1000"]
    assert cw.run(command, job_id="train", nodes=["n1", "n2"], labels={"a": "b"}, **where)["job"] == "train"
    assert cw.drain(["n2"], reason="fan", **where)["drained"] == {"n2": "fan"}
    cw.migrate("train", sources=["n2"], destinations=["n3"], max_pause="60s", **where)
    cw.take("train", max_pause="60s", **where)
    engine.ok("lab", "kill", "--lab", lab.plan.name, "n3")
    assert [outage["nodes"] for outage in cw.cluster_status(**where)["down"]] == [["n3"]]
    assert cw.recover("train", spares=["n4"], **where)["lost_nodes"] == ["n3"]
    assert [(job.nodes, job.labels["a"]) for job in cw.jobs(**where)] == [(["n1", "n4"], "b")]
    cw.stop("train", **where)
    assert cw.jobs(**where) == []
    assert (work / "limit").read_text() == "limit=\n", "the job has the caller's environment"
