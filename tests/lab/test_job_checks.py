"""What the checks of a job's trees find on their nodes reaches `ps`, the status page and the metrics."""

from __future__ import annotations

from pathlib import Path

import pytest

from cw_snapshot.coordinator.records.jobs.local import tree_store
from tests.lab.conftest import MakeLab
from tests.support import job_checks
from tests.support.engine import COMMAND, Engine, eventually
from tests.support.job_checks import OFTEN, TOGGLING, TRACED, toggle
from tests.support.lab.cluster import EXCHANGE, Cluster

pytestmark = [pytest.mark.lab, pytest.mark.root, pytest.mark.slow]

POLICY = """version: 1
policies:
  - name: p
    selector: {job_id: train}
    schedule: {every: 10h, start_after: 10h}
"""
METRIC = 'cw_snapshot_cannot_take{code="traced",job_id="train",policy="p"} 1.0'


@pytest.mark.parametrize(
    "heals", ["", "    on_node_loss: recover\n    spares: [n2]\n"], ids=["polled", "watched"]
)
def test_a_tree_that_has_migrated(engine: Engine, make_lab: MakeLab, tmp_path: Path, heals: str) -> None:
    cluster = Cluster(engine, make_lab(nodes=3, nics=1), EXCHANGE)
    words = ("--job-id", "train", "--nodes", "n1,n2", "--detach", "--", *TOGGLING)
    engine.ok("resume-or-run", *words, env=engine.environment | OFTEN)
    eventually("it is ready", lambda: cluster.logs().count("ready") == 2)
    assert len(job_checks.processes("watcher", cluster.lab.folder)) >= 2
    cluster.migrate("n2", "n3")
    policy, metrics = tmp_path / "policy.yaml", tmp_path / "metrics.prom"
    policy.touch(mode=0o600)
    policy.write_text(POLICY + heals)
    engine.other_process(
        [COMMAND, "policy", "run", policy, "--metrics-file", metrics], env=engine.environment
    )
    eventually("it is served", lambda: metrics.exists() and 'job_id="train"' in metrics.read_text())

    root = tree_store(cluster.lab.folder / "nodes/n3", 1).running("train").root_pid
    toggle(root)
    eventually("the metric", lambda: METRIC in metrics.read_text())
    assert f"job train {TRACED} [n3: pid " in engine.ok("ps").err
    (job,) = engine.ok("ps", "--json").json["cluster_jobs"]
    assert [one["code"] for one in job["running_findings"]] == ["traced"]
    assert TRACED in engine.ok("logs", "train").out
    engine.ok("status-page", "--output", page := tmp_path / "page.html")
    assert "be taken: a debugger" in page.read_text()

    toggle(root)
    eventually("it is withdrawn", lambda: METRIC not in metrics.read_text())
    engine.ok("stop", "train", "--kill-after", "0s")
    job_checks.assert_none_left(cluster.lab.folder)
