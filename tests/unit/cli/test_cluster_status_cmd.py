"""`cluster status`."""

import pytest

from cw_snapshot.cli import cluster_status_cmd


def test_a_watch_ends_when_nobody_reads(run, tmp_path, monkeypatch):
    monkeypatch.setattr(cluster_status_cmd, "nobody_reads", lambda: True)
    monkeypatch.setattr(cluster_status_cmd.time, "sleep", lambda _: pytest.fail("it goes on"))
    assert run("cluster", "status", "--watch", "--state-dir", str(tmp_path)).code == 0
