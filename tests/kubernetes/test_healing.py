"""Pods that migrate, and pods that outlive a node, on a real Kubernetes of three nodes."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

import pytest
import yaml

from cw_snapshot.coordinator.schedulers.kubernetes.pod_release import CONTROLLER, INDEX
from cw_snapshot.coordinator.schedulers.kubernetes.pods import MIGRATING, OUT_OF_SERVICE
from tests.support.kubernetes.chart import DEPLOY, healing_rights
from tests.support.kubernetes.cluster import NODES, Kubernetes, until
from tests.support.kubernetes.deployment import (
    Tenant,
    deploy,
    in_agent,
    losses,
    name_of,
    on_node,
    sensors,
    wait_for_agents,
)
from tests.support.kubernetes.pods import APART, NewTenant, node_of, undisturbed

pytestmark = [pytest.mark.slow, pytest.mark.root]


@pytest.fixture(scope="module", autouse=True)
def healing(cluster: Kubernetes) -> Iterator[None]:
    deploy(cluster, healing=True)
    cluster.offer_gpus()
    yield
    cluster.kubectl("delete", "-f", "-", given=healing_rights())


class Training:
    """An example's Job of two pods, once it makes steps."""

    def __init__(self, team: Tenant, example: str, ballast: int = 0) -> None:
        """:param ballast: how many bytes of memory that can't be compressed each rank has in addition."""
        self.team, self.cluster, job = team, team.cluster, team.example(example)
        spec = job["spec"]["template"]["spec"]
        spec["affinity"], words = APART, spec["containers"][0]["args"]
        if ballast:
            holder = f"import os, signal; held = os.urandom({ballast}); signal.pause()"
            words[-1] = f"python3 -c '{holder}' &\n{words[-1].rstrip()} && kill $!"
        self.cluster.apply(job)
        self.id, self.first = f"{team.name}.{name_of(job)}", team.training(2)
        self.pids = [self.cluster.pids(pod, "train") for pod in self.first]
        self.nodes = [node_of(pod) for pod in self.first]
        (self.free,) = set(NODES) - set(self.nodes)

    def migrate(self, rank: int, *options: str, patience: str = "3m") -> Future[CompletedProcess[str]]:
        """Start the command, in the agent of the free node."""
        words = in_agent(self.cluster, self.free, "migrate", self.id, "--from", self.nodes[rank], *options)
        words.insert(words.index("--") + 1, "env")
        words.insert(words.index("env") + 1, f"CW_SNAPSHOT_SPARE_TIMEOUT={patience}")
        return ThreadPoolExecutor(1).submit(self.cluster.run, *words)

    def command_pid(self) -> int:
        agent = next(pod for pod in self.cluster.pods("cw-snapshot") if node_of(pod) == self.free)
        for pid in self.cluster.pids(agent, "agent"):
            with suppress(OSError):
                if f"migrate\0{self.id}\0" in Path(f"/proc/{pid}/cmdline").read_text():
                    return pid
        raise AssertionError("the command has ended")

    def events(self, reason: str) -> dict[str, str]:
        """The messages of our Events, by pod."""
        selector = f"--field-selector=source=cw-snapshot,reason={reason}"
        found = json.loads(self.team.kubectl("get", "events", selector, "-o", "json"))["items"]
        return {event["involvedObject"]["name"]: event["message"] for event in found}

    def pending(self) -> Any:
        return until("the Job makes a pod", lambda: self.team.pods("Pending"))[0]

    def settled(self) -> list[Any]:
        """Wait until the Job has just its two pods, and they make steps; returns them."""

        def are_owned() -> bool:
            pods = [pod["metadata"] for pod in self.team.all_pods()]
            return [
                (pod["labels"][INDEX], pod["ownerReferences"][0]["controller"], bool(pod.get("finalizers")))
                for pod in pods
                if CONTROLLER in pod["labels"] and MIGRATING not in pod["labels"]
            ] == [("0", True, True), ("1", True, True)] and len(pods) == 2

        until("the Job has one pod for each rank", are_owned)
        assert not self.cluster.kubectl("get", "nodes", "-l", MIGRATING, "-o", "name")
        assert "cw-snapshot" not in self.cluster.kubectl("get", "nodes", "-o", "jsonpath={..taints}")
        return self.team.training(2)

    def assert_untouched(self, *ranks: int) -> None:
        pods = self.settled()
        for rank in ranks:
            assert name_of(pods[rank]) == name_of(self.first[rank])
            # A take adds processes for a moment, and the policy may begin one at any time.
            assert set(self.cluster.pids(pods[rank], "train")) >= set(self.pids[rank])

    def finish_without_a_failure(self) -> None:
        assert self.team.finish().count("done") == 2
        status = json.loads(self.team.kubectl("get", "jobs", "-o", "json"))["items"][0]["status"]
        assert (status["succeeded"], status.get("failed", 0)) == (2, 0)
        assert losses(self.team.data) == undisturbed(2)


def cordoned(cluster: Kubernetes) -> list[str]:
    selector = "--field-selector=spec.unschedulable=true"
    return cluster.kubectl("get", "nodes", selector, "-o", "jsonpath={.items[*].metadata.name}").split()


def test_what_cannot_move_is_refused_untouched(cluster: Kubernetes, tenant: NewTenant) -> None:
    team = tenant("refused")
    job = Training(team, "jobset.yaml")

    def versions() -> list[str]:
        return [pod["metadata"]["resourceVersion"] for pod in team.all_pods()]

    def answer(status: int, *options: str) -> str:
        done = job.migrate(1, *options).result()
        assert done.returncode == status, done.stderr
        return done.stdout + done.stderr

    before = versions()
    assert f"would replace {name_of(job.first[1])}" in answer(0, "--plan")
    assert "omit --to" in answer(2, "--to", job.free)
    cluster.kubectl("delete", "-f", "-", given=healing_rights())
    try:
        assert "set the chart value `healing`" in answer(3)
    finally:
        cluster.kubectl("apply", "-f", "-", given=healing_rights())
    assert (versions(), cordoned(cluster), job.events("MigrationRefused")) == (before, [], {})

    tolerant = json.dumps([{"op": "add", "path": "/spec/tolerations/-", "value": {"operator": "Exists"}}])
    team.kubectl("patch", "pod", name_of(job.first[1]), "--type=json", "-p", tolerant)
    before = versions()
    assert "remove that toleration" in answer(3, "--force")
    assert "it tolerates" in job.events("MigrationRefused")[name_of(job.first[1])]
    assert (versions(), cordoned(cluster)) == (before, [])


def test_a_pod_returns_to_its_job_whoever_gives_up(cluster: Kubernetes, tenant: NewTenant) -> None:
    """With the Job of a JobSet, which would fail at the first failed pod."""
    job = Training(tenant("returned"), "jobset.yaml")
    cluster.kubectl("cordon", job.free)
    done = job.migrate(1, patience="5s").result()
    assert done.returncode == 3 and "0/3 nodes are available" in done.stderr, done.stderr
    job.assert_untouched(0, 1)
    assert cordoned(cluster) == [job.free]

    job.migrate(0)
    job.pending()
    assert "cw-snapshot" in cluster.kubectl("get", "node", job.nodes[0], "-o", "jsonpath={.spec.taints}")
    os.kill(job.command_pid(), signal.SIGKILL)
    cluster.kubectl("uncordon", job.free)  # the new pod may start, and must give way
    assert (
        "has died" in until("the runner acts", lambda: job.events("MigrationFailed"))[name_of(job.first[0])]
    )
    job.assert_untouched(0, 1)
    assert cordoned(cluster) == []

    done = job.migrate(1, "--max-pause", "1ms").result()
    assert done.returncode in (3, 4), done.stderr
    job.assert_untouched(0, 1)
    job.finish_without_a_failure()


def test_the_runner_deletes_the_old_pod_if_the_command_could_not(
    cluster: Kubernetes, tenant: NewTenant
) -> None:
    job = Training(tenant("finished"), "jobset.yaml")
    cluster.kubectl("cordon", job.free)
    command = job.migrate(0)
    job.pending()
    cluster.kubectl("cordon", job.nodes[0])
    cluster.kubectl("apply", "-f", "-", given=healing_rights().replace("patch, delete", "patch"))
    try:
        cluster.kubectl("uncordon", job.free)
        done = command.result()
        assert done.returncode == 0 and "may still be outside its Job" in done.stderr, done.stderr
        (old,) = until("the old pod exits with 0", lambda: job.team.pods("Succeeded"))
        assert name_of(old) == name_of(job.first[0])
    finally:
        cluster.kubectl("apply", "-f", "-", given=healing_rights())
    job.assert_untouched(1)
    assert cordoned(cluster) == [job.nodes[0]], "an operator's cordon outlasts the migration"
    job.finish_without_a_failure()


def test_an_eviction_ends_the_migration_and_saves_the_job(cluster: Kubernetes, tenant: NewTenant) -> None:
    team = tenant("interrupted")
    job = Training(team, "healing-job.yaml")
    cluster.kubectl("cordon", job.free)
    command = job.migrate(1)
    job.pending()
    team.kubectl("delete", "pod", name_of(job.first[1]), "--wait=false")
    assert (done := command.result()).returncode == 4, done.stderr
    cluster.kubectl("uncordon", job.free)
    until("both ranks are restored", lambda: len(job.events("Restored")) == 2)
    job.finish_without_a_failure()


def test_an_eviction_while_pages_flow_saves_the_job(cluster: Kubernetes, tenant: NewTenant) -> None:
    team, ballast = tenant("overtaken"), 96 << 20
    job = Training(team, "healing-job.yaml", ballast)
    before = cluster.sent_by(job.nodes[1])
    with cluster.slow_link_to(job.free, "8mbit"):
        command = job.migrate(1, "--max-pause", "10m")
        # That is more than the measurement of the link sends.
        until("pages flow", lambda: command.done() or cluster.sent_by(job.nodes[1]) > before + ballast // 6)
        assert not command.done(), command.result().stderr
        team.kubectl("delete", "pod", name_of(job.first[1]), "--wait=false")
        assert (done := command.result()).returncode == 4, done.stderr
    assert cluster.sent_by(job.nodes[1]) < before + ballast
    until("both ranks are restored", lambda: len(job.events("Restored")) == 2)
    job.finish_without_a_failure()


def test_a_pod_says_why_its_policy_cannot_heal_it(cluster: Kubernetes, tenant: NewTenant) -> None:
    team = tenant("healing")
    job = Training(team, "healing-job.yaml")
    tolerant = json.dumps([{"op": "add", "path": "/spec/tolerations/-", "value": {"operator": "Exists"}}])
    team.kubectl("patch", "pod", name_of(job.first[1]), "--type=json", "-p", tolerant)
    cluster.kubectl("cordon", job.nodes[1])
    selector = f"--field-selector=reason=CannotHeal,involvedObject.name={name_of(job.first[0])}"
    until("an Event says why", lambda: "it tolerates every taint" in team.kubectl("get", "events", selector))
    job.assert_untouched(0, 1)


def test_the_survivor_of_a_dead_node_is_rolled_back_in_its_pod(
    cluster: Kubernetes, tenant: NewTenant
) -> None:
    team = tenant("bereaved")
    job = Training(team, "healing-job.yaml")
    on_node(cluster, job.nodes[0], "take", job.id)
    dead, taint = job.nodes[0], f"{OUT_OF_SERVICE}=nodeshutdown:NoExecute"
    try:
        with cluster.powered_off(dead):
            cluster.mark_silent(dead)
            cluster.kubectl("taint", "node", dead, taint)
            (survivor,) = until("the survivor is rolled back", lambda: job.events("RolledBack"))
            assert survivor == name_of(job.first[1])
            pods = job.settled()
            assert [node_of(pod) for pod in pods] == [job.free, job.nodes[1]]
            assert list(job.events("Restored")) == [name_of(pods[0])]
            assert pods[1]["status"]["containerStatuses"] == job.first[1]["status"]["containerStatuses"]
            assert team.finish().count("done") == 2
    finally:
        cluster.run("taint", "node", dead, f"{taint}-")
    assert team.kubectl("get", "jobs", "-o", "jsonpath={.items[0].status.failed}") == ""
    # The job appends, so the steps after the snapshot are there twice.
    assert {name: set(lines) for name, lines in losses(team.data).items()} == {
        name: set(lines) for name, lines in undisturbed(2).items()
    }
    cluster.kubectl("wait", "--for=condition=Ready", f"node/{dead}", "--timeout=240s")
    wait_for_agents(cluster)


# This test comes last: the node with the Xid counts as sick for ten minutes, and a later job would leave it.
def test_a_cordon_and_a_sick_gpu_move_one_pod_each(cluster: Kubernetes, tenant: NewTenant) -> None:
    team = tenant("healing")
    job = Training(team, "healing-job.yaml")
    spare = (
        (DEPLOY / "examples/spare.yaml").read_text().replace("namespace: training", f"namespace: {team.name}")
    )
    cluster.apply(*yaml.safe_load_all(spare))
    team.kubectl("rollout", "status", "deployment/spare", "--timeout=120s")

    cluster.kubectl("cordon", job.nodes[1])
    moved = until("rank 1 has moved", lambda: len(events := job.events("Migrated")) == 2 and events)
    job.assert_untouched(0)
    second = team.training(2)[1]
    assert node_of(second) == job.free
    assert moved.keys() == {name_of(job.first[1]), name_of(second)}
    assert f"to pod {name_of(second)} on {job.free}" in team.kubectl("describe", "pod", name_of(second))
    assert "spare" in team.kubectl("get", "events", "--field-selector=reason=Preempted")
    assert cordoned(cluster) == [job.nodes[1]]

    cluster.kubectl("uncordon", job.nodes[1])
    pids = cluster.pids(second, "train")
    (sensors(cluster, job.nodes[0]) / "xid").write_text("63")
    until("rank 0 has moved", lambda: len(job.events("Migrated")) == 4)
    pods = job.settled()
    assert [node_of(pod) for pod in pods] == [job.nodes[1], job.free]
    assert cluster.pids(pods[1], "train") == pids
    assert cordoned(cluster) == [job.nodes[0]], "drain_source"
    job.finish_without_a_failure()
