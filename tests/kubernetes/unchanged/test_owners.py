"""What must not be resumed, or started again, under the owners that no shape shows so."""

from __future__ import annotations

import json

import pytest

from tests.support.kubernetes.cluster import until
from tests.support.kubernetes.controllers import manifests
from tests.support.kubernetes.deployment import name_of
from tests.support.kubernetes.disruptions import evict

pytestmark = [pytest.mark.slow, pytest.mark.root]


def test_a_pytorch_job_without_retries_fails_where_it_would_have_without_us(site, labelled) -> None:
    team = labelled()
    script = "echo >>/data/starts; until [ -e /data/end ]; do sleep 0.2; done; exit 137"
    (job,) = manifests.pytorchjob("llama", team.name, team.template(script=script), 1)
    job["spec"]["pytorchReplicaSpecs"]["Master"]["restartPolicy"] = "Never"
    with site.ignoring_disruptions():
        team.cluster.apply(job)
        team.wait_for_adoption()
        (team.data / "end").touch()
        team.kubectl("wait", "--for=condition=Failed", "pytorchjob/llama", "--timeout=120s")
    assert "allows no retry" in team.events("NotResumed")
    assert (team.data / "starts").read_text() == "\n"


def test_the_worker_of_an_mpi_job_outlives_a_restore_that_is_refused(labelled) -> None:
    team = labelled("eager")
    script = 'trap "exit 1" TERM; echo $K_MPI_JOB_ROLE >>/data/starts; while :; do sleep 0.2; done'
    template = team.template(2, script)
    template["spec"]["containers"][0]["envFrom"] = [{"configMapRef": {"name": "settings"}}]
    (job,) = manifests.mpijob("llama", team.name, template, 2)
    del job["spec"]["mpiReplicaSpecs"]["Worker"]["restartPolicy"]
    job["spec"]["sshAuthMountPath"] = "/keys"
    team.kubectl("create", "configmap", "settings", "--from-literal=RATE=1")
    team.cluster.apply(job)
    team.wait_for_codes("no-retry-at-reboot")
    team.kubectl("patch", "configmap", "settings", "-p", json.dumps({"data": {"RATE": "2"}}))
    evict(team, min(team.pods("Running"), key=name_of))
    until("both start anew", lambda: len((team.data / "starts").read_text().split()) == 4, 120)
    assert "a variable" in team.events("StartedAnew")
    assert len(team.pods("Running")) == 2


def test_a_stateful_set_runs_its_new_command_after_a_rolling_update_and_resumes_that(labelled) -> None:
    team = labelled("eager")

    def apply(version: str) -> None:
        script = f"echo {version} >>/data/starts; while :; do echo {version} >>/data/steps; sleep 0.5; done"
        team.submit("statefulset", team.template(2, script), 2)
        team.kubectl("rollout", "status", "statefulset/llama", "--timeout=200s")

    def lines(name: str) -> list[str]:
        return (team.data / name).read_text().split()

    def wait_for_steps() -> None:
        before = len(lines("steps"))
        until("it makes steps", lambda: len(lines("steps")) > before + 8, 120)

    apply("old")
    team.wait_for_codes("")
    apply("new")
    until("both have started", lambda: lines("starts").count("new") == 2)
    team.wait_for_adoption()
    wait_for_steps()
    assert set(lines("steps")[-8:]) == {"new"}

    starts = lines("starts")
    evict(team, min(team.pods("Running"), key=name_of))
    until("it is resumed", lambda: team.events("Restored"), 120)
    wait_for_steps()
    assert (set(lines("steps")[-8:]), lines("starts")) == ({"new"}, starts)
