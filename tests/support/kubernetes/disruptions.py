"""Starts an unchanged training in a labelled namespace, disrupts it, and judges how it has gone on."""

from __future__ import annotations

import json
from contextlib import contextmanager

from cw_snapshot.coordinator.schedulers.kubernetes.pods import OUT_OF_SERVICE
from tests.support.kubernetes.cluster import until
from tests.support.kubernetes.deployment import losses
from tests.support.kubernetes.pods import APART, node_of, undisturbed

SUCCESS = {"job": "Complete", "jobset": "Completed", "trainjob": "Complete"}
SUCCESS |= dict.fromkeys(("pytorchjob", "jaxjob", "xgboostjob", "tfjob", "mpijob"), "Succeeded")


def uid_of(pod):
    return pod["metadata"]["uid"]


def steps(team):
    return len(losses(team.data).get("losses.0", ()))


def stepping(team, size, without=()):
    """Return the pods once the job makes steps without these, and no container has restarted."""
    gone = set(map(uid_of, without))

    def whole():
        pods = team.all_pods()
        return (
            pods
            if [pod["status"]["phase"] for pod in pods] == ["Running"] * size
            and not gone & set(map(uid_of, pods))
            else []
        )

    until("all pods run", whole, 150)
    least = steps(team)

    def advances():
        nonlocal least
        least = min(least, steps(team))
        return steps(team) > least + 2 and whole()

    pods = until("the job makes steps", advances, 150)
    assert {status["restartCount"] for pod in pods for status in pod["status"]["containerStatuses"]} == {0}
    return pods


def start(team, kind, size=2, *, template=None, **spec):
    template = template or team.template(size)
    template["spec"]["affinity"] = APART
    team.submit(kind, template, size, **spec)
    pods = stepping(team, size)
    team.wait_for_adoption()
    return pods


def drain(team, pod):
    team.cluster.kubectl(
        "drain", node_of(pod), "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=120s"
    )


def evict(team, pod):
    """Do to one pod what a drain does, and leave its node open."""
    name = pod["metadata"]["name"]
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
    path = f"/api/v1/namespaces/{team.name}/pods/{name}/eviction"
    team.cluster.kubectl("create", "--raw", path, "-f", "-", given=json.dumps(eviction))


def finish(team, kind):
    (team.data / "slow").unlink()
    team.kubectl("wait", f"--for=condition={SUCCESS[kind]}", f"{kind}/llama", "--timeout=300s")


def assert_no_step_is_lost_or_repeated(team, size):
    for name, lines in losses(team.data).items():
        assert lines == undisturbed(size)[name][: len(lines)]


def assert_went_on_from_a_snapshot(team, size):
    for name, lines in undisturbed(size).items():
        assert set(losses(team.data)[name]) == set(lines)
        assert losses(team.data)[name].count(lines[0]) == 1
    assert not team.events("StartedAnew")


@contextmanager
def dead(team, node):
    """Power a node off. Yields the function that gives the proof."""
    cluster = team.cluster
    try:
        with cluster.powered_off(node):
            cluster.mark_silent(node)
            yield lambda: cluster.kubectl("taint", "node", node, f"{OUT_OF_SERVICE}=nodeshutdown:NoExecute")
    finally:
        cluster.run("taint", "node", node, f"{OUT_OF_SERVICE}-")
        team.site.wait_until_whole()


def preempt(team, pod):
    """Have the scheduler evict a pod for a short job of a higher priority."""
    urgent = team.template(script="sleep 1")
    urgent["metadata"]["labels"] = {"cw-snapshot/protect": "false"}
    urgent["spec"] |= {"priorityClassName": team.name, "affinity": APART}
    urgent["spec"]["nodeSelector"] = {"kubernetes.io/hostname": node_of(pod)}
    team.cluster.kubectl("create", "priorityclass", team.name, "--value=9")
    team.submit("job", urgent, name="urgent")
