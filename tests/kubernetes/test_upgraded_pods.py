"""Wrapped pods that release c2abaf65 has started or saved go on after an upgrade of its chart and code."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.release import RELEASES
from tests.release.installation import Installation, build_release
from tests.support.kubernetes import images
from tests.support.kubernetes.cluster import running, until
from tests.support.kubernetes.deployment import DEPLOY, name_of
from tests.support.kubernetes.disruptions import assert_no_step_is_lost_or_repeated, start, stepping
from tests.support.kubernetes.protected import ChartSite, LabelledTenant
from tests.support.kubernetes.twin_steps import TwinSteps

pytestmark = [pytest.mark.slow, pytest.mark.root]


@pytest.fixture
def installation(lasting: Path, monkeypatch: pytest.MonkeyPatch) -> Installation:
    """What the chart's pods run."""
    lasting.chmod(0o755)  # the webhook is not root
    monkeypatch.setattr(images, "AGENT_MOUNTS", [*images.AGENT_MOUNTS, str(lasting)])
    (lasting / "source").mkdir()
    return Installation(lasting / "venv", build_release(lasting / "source", RELEASES[4].commit))


@pytest.fixture
def site(installation: Installation, lasting: Path, tmp_path: Path) -> Iterator[ChartSite]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "prefix", str(installation.python.parents[1]))
        images.build(tmp_path / "images")
    with running(tmp_path, admission_policies=True) as cluster:
        site = ChartSite(cluster, lasting / "source/deploy/kubernetes")
        site.install()
        yield site
        logs = ("logs", "--all-containers", "--prefix", "--ignore-errors", "--tail=15")
        print(cluster.run(*logs, "-n", "cw-snapshot", "-l", "app.kubernetes.io/name").stdout)
        print(cluster.run("get", "pods,events", "--all-namespaces").stdout)


def with_handler(site: ChartSite, name: str) -> LabelledTenant:
    team = LabelledTenant(site, name)
    shutil.copy(images.CHECKOUT / "tests/support/jobs/twin.py", team.data)
    team.submit("job", team.template(script="cd /data && exec python3 twin.py true"))
    return team


def evict(team: LabelledTenant) -> None:
    (pod,) = team.pods("Running")
    team.kubectl("delete", "pod", name_of(pod), "--timeout=90s")
    TwinSteps(team.data).wait_for(2)


def test_started_and_saved_jobs_go_on_after_an_upgrade(site: ChartSite, installation: Installation) -> None:
    saved = with_handler(site, "saved")
    started = with_handler(site, "started")
    pair = LabelledTenant(site, "pair")
    pods = start(pair, "job")
    for team in (saved, started):
        team.wait_for_adoption()
        assert "save" not in team.records()[0]["generation"], "today's code runs already"
    saved.suspend("job", True)
    until("it is saved", lambda: not saved.all_pods(), 120)

    installation.upgrade()
    # Both releases' images have one name here, so the upgrade alone would not replace every pod.
    site.cluster.kubectl("delete", "pods", "-n", "cw-snapshot", "--all", "--now")
    site.chart = DEPLOY
    site.install()

    saved.suspend("job", False)
    TwinSteps(saved.data).wait_for(2)
    pair.kubectl("delete", "pod", name_of(pods[1]))
    stepping(pair, 2, [pods[1]])
    assert_no_step_is_lost_or_repeated(pair, 2)

    evict(started)
    assert not (started.data / "signalled").exists(), "the release's cw-standby can't withhold its exit"
    evict(started)
    assert (started.data / "signalled").exists()
    for team in (saved, started):
        assert TwinSteps(team.data).starts == 1
        assert TwinSteps(team.data).repeated <= 1, "the step in which it had its signal"
