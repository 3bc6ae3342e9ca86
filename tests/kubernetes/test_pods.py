"""Pods that start cw-standby themselves, on a real Kubernetes."""

from __future__ import annotations

import json
import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import yaml

from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.records.store.kubernetes.objects import object_name
from cw_snapshot.snapshot.kernel import procfs
from tests.support.kubernetes import images
from tests.support.kubernetes.cluster import Kubernetes, until
from tests.support.kubernetes.deployment import (
    Tenant,
    deploy,
    host_folders,
    losses,
    name_of,
    on_node,
    wait_for_agents,
)
from tests.support.kubernetes.pods import APART, NewTenant, node_of, undisturbed

pytestmark = [pytest.mark.slow, pytest.mark.root]


def assert_continued(team: Tenant, ranks: int = 1) -> None:
    assert team.finish() == ["done"] * ranks
    assert losses(team.data) == undisturbed(ranks)


def exit_codes(team: Tenant) -> list[int]:
    return [
        p["status"]["containerStatuses"][0]["state"]["terminated"]["exitCode"] for p in team.pods("Failed")
    ]


def kill(pids: list[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def is_first_process(pid: int) -> bool:
    """Whether it is pid 1 of its container, which gets the kubelet's SIGTERM."""
    return procfs.status(pid)["NSpid"].split()[-1] == "1"


def replace_agents(cluster: Kubernetes) -> None:
    cluster.kubectl("rollout", "restart", "-n", "cw-snapshot", "daemonset/agent")
    wait_for_agents(cluster)


def test_the_next_pod_goes_on_and_outlives_its_agent(cluster: Kubernetes, tenant: NewTenant) -> None:
    team = tenant("deleted")
    cluster.apply(team.example("job.yaml"))
    first = team.training()
    team.kubectl("delete", "pod", name_of(first[0]))
    second = team.training(after=first)
    replace_agents(cluster)
    assert name_of(team.training()[0]) == name_of(second[0])
    team.kubectl("delete", "pod", name_of(second[0]))
    team.training(after=second)
    assert_continued(team)


def test_a_drain_moves_the_job_to_another_node(cluster: Kubernetes, tenant: NewTenant) -> None:
    team = tenant("drained")
    cluster.apply(team.example("job.yaml"))
    first = team.training()
    cluster.kubectl("drain", node_of(first[0]), "--ignore-daemonsets", "--delete-emptydir-data")
    assert node_of(team.training(after=first)[0]) != node_of(first[0])
    assert_continued(team)


def test_a_policy_saves_the_job_of_a_cordoned_node(cluster: Kubernetes, tenant: NewTenant) -> None:
    team = tenant("cordoned")
    cluster.apply(team.example("job.yaml"))
    first = team.training()
    cluster.kubectl("cordon", node_of(first[0]))
    assert node_of(team.training(after=first)[0]) != node_of(first[0])
    assert exit_codes(team) == [75]
    assert_continued(team)


def test_a_policy_saves_an_evicted_pod_before_sigterm(cluster: Kubernetes, tenant: NewTenant) -> None:
    team = tenant("evicted")
    job = team.example("job.yaml")
    container = job["spec"]["template"]["spec"]["containers"][0]
    container["command"] = ["/cws/cw-standby", "--job-id", "llama", "--"]
    container["lifecycle"] = {"preStop": {"exec": {"command": ["sleep", "110"]}}}
    cluster.apply(job)
    first = team.training()
    team.kubectl("delete", "pod", name_of(first[0]))
    team.training(after=first)
    assert_continued(team)


def test_a_policy_sees_the_cordon_of_any_rank(cluster: Kubernetes, tenant: NewTenant) -> None:
    team = tenant("cordoned")
    job = team.example("jobset.yaml")
    job["spec"]["template"]["spec"]["affinity"] = APART
    cluster.apply(job)
    cluster.kubectl("cordon", node_of(team.training(2)[1]))
    team.kubectl("wait", "--for=condition=Failed", "job/mixtral", "--timeout=120s")
    team.kubectl("delete", "job/mixtral", "--cascade=foreground")
    cluster.apply(team.example("jobset.yaml"))
    team.training(2)
    assert_continued(team, 2)


def test_a_killed_pod_goes_on_from_a_scheduled_snapshot(cluster: Kubernetes, tenant: NewTenant) -> None:
    team = tenant("scheduled")
    cluster.apply(team.example("job.yaml"))
    first = team.training()
    log = ["logs", "-n", "cw-snapshot", "ds/agent", "--all-pods", "-c", "policy"]
    until("retention applies", lambda: f"{team.name}.llama: deleted" in cluster.kubectl(*log))
    kill(cluster.pids(first[0], "train"))
    team.training(after=first)
    assert team.finish() == ["done"]
    # The job appends, so the steps after the snapshot are there twice.
    assert set(losses(team.data)["losses.0"]) == set(undisturbed(1)["losses.0"])
    # The hourly prune may have been that of an agent's earlier pod, whose log is gone.
    audits = cluster.folder.glob("*/var/lib/cw-snapshot/audit.jsonl")
    entries = [json.loads(line) for audit in audits for line in audit.read_text().splitlines()]
    assert ("prune", "ok") in {(entry["action"], entry.get("outcome")) for entry in entries}


def test_a_job_survives_a_runner_killed_in_the_pause(cluster: Kubernetes, tenant: NewTenant) -> None:
    team = tenant("paused")
    cluster.apply(team.example("job.yaml"))
    pod = team.training()[0]
    agent = next(one for one in cluster.pods("cw-snapshot") if node_of(one) == node_of(pod))
    states = [Path(f"/proc/{pid}/status") for pid in cluster.pids(pod, "train")]
    cluster.kubectl("cordon", node_of(pod))
    while not any("(stopped)" in state.read_text() for state in states):
        time.sleep(0.001)
    kill(cluster.pids(agent, "policy"))
    assert name_of(team.training()[0]) == name_of(pod)
    assert team.finish() == ["begun", "done"]
    assert losses(team.data) == undisturbed(1)


def test_another_namespace_gets_nothing(cluster: Kubernetes, tenant: NewTenant) -> None:
    team, others = tenant("owner"), tenant("other")
    cluster.apply(team.example("job.yaml"))
    node = node_of(team.training()[0])
    team.kubectl("delete", "job", "llama", "--cascade=foreground")
    on_node(cluster, node, "show", f"latest:{team.name}.llama")
    cluster.apply(others.example("job.yaml"))
    others.training()
    assert others.finish() == ["begun", "done"]


def test_the_claim_is_read_only(cluster: Kubernetes, tenant: NewTenant) -> None:
    team = tenant("claim")
    job = team.example("job.yaml")
    spec = job["spec"]["template"]["spec"]

    def refusal() -> str:
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": job["metadata"], "spec": spec}
        return cluster.run("create", "--dry-run=server", "-f", "-", given=yaml.safe_dump(pod)).stderr

    cluster.apply(job)
    mounts = "import os; print(os.statvfs('/cws').f_flag & os.ST_RDONLY)"
    assert team.kubectl("exec", name_of(team.training()[0]), "--", "python3", "-c", mounts) == "1\n"
    spec["containers"][0]["volumeMounts"][0]["subPath"] = "new"
    assert "without a subPath" in refusal()
    del spec["volumes"][0]["persistentVolumeClaim"]["readOnly"]
    assert "needs `readOnly: true`" in refusal()


def test_four_capabilities_suffice_inside_a_pod(cluster: Kubernetes, tenant: NewTenant) -> None:
    team = tenant("inside")
    cluster.kubectl("label", "namespace", team.name, "pod-security.kubernetes.io/enforce-")
    job = team.example("job.yaml")
    pod, repository = job["spec"]["template"]["spec"], str(cluster.folder / "repository")
    container, (volumes, mounts) = pod["containers"][0], host_folders([*images.AGENT_MOUNTS, repository])
    del pod["securityContext"], container["command"]
    pod["volumes"] += volumes
    container["volumeMounts"] += mounts
    container["image"] = images.AGENT
    count = "echo begun; n=0; while [ -e /data/slow ]; do n=$((n+1)); echo $n >>/data/losses.0; sleep 1; done"
    container["args"] = ["resume-or-run", "--repo", repository, "--job-id", team.name, "--on-signal", "TERM"]
    container["args"] += ["--notice-period", "110s", "--", "sh", "-c", f"{count}; echo done"]
    container["securityContext"] = {
        "capabilities": {"add": ["SYS_ADMIN", "SYS_PTRACE", "NET_ADMIN", "SYS_TIME"]},
        "seccompProfile": {"type": "Unconfined"},
    }
    cluster.apply(job)
    first = team.training()
    team.kubectl("delete", "pod", name_of(first[0]))
    team.training(after=first)
    assert team.finish() == ["done"]


def stored(cluster: Kubernetes, key: str) -> Any:
    found = ["get", "configmap", "-n", "cw-snapshot-store", object_name(key), "--ignore-not-found"]
    return json.loads(cluster.kubectl(*found, "-o", r"jsonpath={.data.document\.json}") or "null")


def test_two_pods_are_saved_in_an_outage_of_the_store(cluster: Kubernetes, tenant: NewTenant) -> None:
    team = tenant("outage")
    job, name = team.example("jobset.yaml"), f"{team.name}.mixtral"
    job["spec"]["template"]["spec"]["affinity"] = APART
    cluster.apply(job)
    first = team.training(2)
    hosts = until("its nodes are recorded", lambda: stored(cluster, f"pods/{name}.json"))
    assert hosts["nodes"] == sorted(map(node_of, first))
    assert name in on_node(cluster, node_of(first[1]), "ps"), "rank 1's node knows the job too"

    pids = [cluster.pids(pod, "train") for pod in first]
    with cluster.api_server_away():
        steps = len(losses(team.data)["losses.0"])
        until("the job makes steps", lambda: len(losses(team.data)["losses.0"]) > steps + 2)
        os.kill(next(pid for pid in pids[1] if is_first_process(pid)), signal.SIGTERM)
        until("both pods end", lambda: not any(Path(f"/proc/{pid}").exists() for pid in pids[0] + pids[1]))
    # The Job fails with the first pod that is reported, and may delete the other.
    assert set(until("Kubernetes knows", lambda: exit_codes(team))) == {75}

    team.kubectl("delete", "job/mixtral", "--cascade=foreground")
    cluster.apply(job)
    team.training(2)
    assert_continued(team, 2)
    until("its nodes are released", lambda: stored(cluster, f"pods/{name}.json") is None)


def test_a_silent_node_keeps_its_job_until_it_is_out_of_service(
    cluster: Kubernetes, tenant: NewTenant
) -> None:
    team = tenant("silent")
    job = team.example("job.yaml")
    del job["spec"]["podReplacementPolicy"], job["spec"]["podFailurePolicy"]  # they wait for the old pod
    cluster.apply(job)
    (old,) = team.training()
    node, pids = node_of(old), cluster.pids(old, "train")
    on_node(cluster, node, "take", f"{team.name}.llama")
    taint = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"
    cluster.link(node, "down")
    try:
        cluster.kubectl("cordon", node)
        team.kubectl("delete", "pod", name_of(old), "--force", "--wait=false")
        (new,) = until("the next pod runs", lambda: [p for p in team.pods("Running") if node_of(p) != node])
        told = f"kubectl taint node {node} {taint}"
        until("it says what to type", lambda: told in team.kubectl("logs", name_of(new)))
        time.sleep(2 * deadlines.GONE.total_seconds())  # after which silence alone once counted as death
        assert "goes on" not in team.kubectl("logs", name_of(new))
        kill(pids)
        cluster.kubectl(*told.split()[1:])
        until("it goes on", lambda: "goes on from" in team.kubectl("logs", name_of(new)))
    finally:
        cluster.link(node, "up")
        cluster.run("taint", "node", node, f"{taint}-")
    assert team.finish() == ["done"]
    assert set(losses(team.data)["losses.0"]) == set(undisturbed(1)["losses.0"])
    wait_for_agents(cluster)


@pytest.mark.parametrize("least_privilege", [False, True], ids=["privileged", "least"])
def test_two_pods_go_on_at_new_addresses(
    cluster: Kubernetes, tenant: NewTenant, least_privilege: bool
) -> None:
    deploy(cluster, leastPrivilege=least_privilege)
    team = tenant("pair")
    job = team.example("jobset.yaml")
    spec = job["spec"]["template"]["spec"]
    if least_privilege:  # as root, the job needs the most capabilities back
        cluster.kubectl("label", "namespace", team.name, "pod-security.kubernetes.io/enforce-")
        del spec["securityContext"], spec["containers"][0]["securityContext"]
    spec["affinity"] = APART
    cluster.apply(job)
    first = team.training(2)
    team.kubectl("delete", "pod", name_of(first[1]))
    # From here on, what JobSet's controller does.
    team.kubectl("wait", "--for=condition=Failed", "job/mixtral", "--timeout=120s")
    reasons = team.kubectl("get", "job/mixtral", "-o", "jsonpath={.status.conditions[*].reason}")
    assert set(reasons.split()) == {"PodFailurePolicy"}
    team.kubectl("delete", "job/mixtral", "--cascade=foreground")
    cluster.apply(job)
    second = team.training(2)
    assert len({pod["status"]["podIP"] for pod in first + second}) == 4
    # Again with new agents, with SIGTERM for both pods at once, and onto one node.
    replace_agents(cluster)
    team.training(2)
    team.kubectl("delete", "job/mixtral", "--cascade=foreground")
    spec |= {"affinity": {}, "nodeSelector": {"kubernetes.io/hostname": node_of(second[1])}}
    cluster.apply(job)
    team.training(2)
    assert_continued(team, 2)
