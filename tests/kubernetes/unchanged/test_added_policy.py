"""A Job without retries does not start again, although its added failure policy outlasts our admission."""

from __future__ import annotations

import subprocess

import pytest

from tests.support.kubernetes.cluster import CHECKOUT, until
from tests.support.kubernetes.disruptions import evict, uid_of

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.every_case]

SCRIPT = "echo >>/data/starts; while :; do echo >>/data/steps; sleep 0.2; done"


def switch_off_the_value(site, _team):
    site.install()


def stop_the_webhook(site, _team):
    site.cluster.kubectl("scale", "-n", "cw-snapshot", "deploy/webhook", "--replicas=0")
    until("it is gone", lambda: "webhook-" not in site.cluster.kubectl("get", "-n", "cw-snapshot", "pods"))


def remove_the_label(site, team):
    site.cluster.kubectl("label", "namespace", team.name, "cw-snapshot/protect-")


def switch_off_protection(site, _team):
    site.install(protect=False)


def uninstall(site, _team):
    site.helm("uninstall", "cw-snapshot", "--wait")


def listed_by_the_reference(cluster):
    page = (CHECKOUT / "docs/reference/unchanged-pods.md").read_text().splitlines()
    (command,) = (line[2:] for line in page if line.startswith("$ kubectl get jobs"))
    return subprocess.check_output([*cluster.enter, "sh", "-c", command], env=cluster.environment, text=True)


@pytest.mark.parametrize(
    "change",
    [switch_off_the_value, stop_the_webhook, remove_the_label, switch_off_protection, uninstall],
    ids=lambda change: change.__name__,
)
def test_the_replacement_of_an_evicted_pod(site, labelled, change) -> None:
    team = labelled()
    with site.ignoring_disruptions(**({"admission": "webhook"} if change is stop_the_webhook else {})):
        team.submit("job", team.template(script=SCRIPT), backoffLimit=0)
        team.wait_for_adoption()
        assert team.name in listed_by_the_reference(site.cluster)
        (first,) = team.pods("Running")

        change(site, team)
        evict(team, first)
        if change is switch_off_the_value:
            until("it is replaced", lambda: set(map(uid_of, team.pods("Running"))) - {uid_of(first)})
            before = (team.data / "steps").stat().st_size
            until("it makes steps", lambda: (team.data / "steps").stat().st_size > before + 2)
        else:
            until("it is refused", lambda: "allows no second start" in team.events("FailedCreate"))
        assert (team.data / "starts").read_text().count("\n") == 1
