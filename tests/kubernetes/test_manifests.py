"""What the chart's agents need in order to start on any node."""

from __future__ import annotations

from functools import cache
from typing import Any

from tests.support.kubernetes import chart


@cache
def agents_objects() -> list[Any]:
    return chart.objects(protect=False)


def base(kind: str) -> Any:
    (found,) = (one for one in agents_objects() if one["kind"] == kind)
    return found


def agents_pod() -> Any:
    return base("DaemonSet")["spec"]["template"]["spec"]


def host_paths(pod: Any) -> dict[str, str]:
    return {volume["name"]: volume["hostPath"]["path"] for volume in pod["volumes"] if "hostPath" in volume}


def test_criu_sees_securityfs_and_no_node_needs_to_have_it() -> None:
    folders = host_paths(agents_pod())
    assert {path for path in folders.values() if path.startswith("/sys")} == {"/sys/fs/cgroup", "/sys/kernel"}
    for container in agents_pod()["containers"][:2]:
        shown = {mount["mountPath"]: folders.get(mount["name"]) for mount in container["volumeMounts"]}
        assert shown["/sys/kernel"] == "/sys/kernel"


def test_the_priority_class_has_a_quota() -> None:
    quota = base("ResourceQuota")
    assert quota["metadata"]["namespace"] == base("DaemonSet")["metadata"]["namespace"]
    assert quota["spec"]["scopeSelector"]["matchExpressions"][0]["values"] == [
        agents_pod()["priorityClassName"]
    ]


def test_agents_write_only_in_the_namespace_of_their_store() -> None:
    # The one exception, for the key of a new repository, can neither read nor change anything.
    new_secrets = {"apiGroups": [""], "resources": ["secrets"], "verbs": ["create"]}
    writing = [
        role["metadata"].get("namespace")
        for role in agents_objects()
        if any(
            set(rule["verbs"]) - {"get", "list", "watch"}
            for rule in role.get("rules", ())
            if rule != new_secrets
        )
    ]
    assert writing == [f"{base('DaemonSet')['metadata']['namespace']}-store"]
    for container in (agents_pod()["initContainers"][0], agents_pod()["containers"][2]):
        assert "--store-namespace=$(NAMESPACE)-store" in container["args"]


def test_one_setting_reaches_every_use_of_the_host_folder() -> None:
    assert host_paths(agents_pod())["standby"] == "/opt/cws", "running jobs mount it"
    daemons = chart.objects("agent.yaml", "driver.yaml", hostFolder="/other")
    pods = [entry["spec"]["template"]["spec"] for entry in daemons if entry["kind"] == "DaemonSet"]
    assert [host_paths(pod)["standby"] for pod in pods] == ["/other", "/other"]


def test_agents_and_drivers_are_replaced_all_at_once() -> None:
    """`--reuse-values` brings the empty `updateStrategy` of the installed chart."""
    daemons = [entry["spec"] for entry in chart.objects(updateStrategy={}) if entry["kind"] == "DaemonSet"]
    assert [spec["updateStrategy"]["rollingUpdate"] for spec in daemons] == [{"maxUnavailable": "100%"}] * 2


def test_the_cluster_autoscaler_evicts_neither_agent_nor_driver() -> None:
    daemons = [entry for entry in chart.objects(podAnnotations={"a": "b"}) if entry["kind"] == "DaemonSet"]
    annotations = [daemon["spec"]["template"]["metadata"]["annotations"] for daemon in daemons]
    key = "cluster-autoscaler.kubernetes.io/enable-ds-eviction"
    assert [of_pod[key] for of_pod in annotations] == ["false", "false"]


def test_aks_leaves_the_webhooks_alone_and_openshift_admits_the_volume() -> None:
    metadata = {entry["kind"]: entry["metadata"] for entry in chart.objects(admission="webhook")}
    assert metadata["MutatingWebhookConfiguration"]["annotations"]["admissions.enforcer/disabled"] == "true"
    driver = metadata["CSIDriver"]
    assert driver["labels"]["security.openshift.io/csi-ephemeral-volume-profile"] == "restricted"
    kept = metadata["ResourceQuota"]
    assert kept["labels"].items() < driver["labels"].items() and kept["annotations"] == driver["annotations"]
