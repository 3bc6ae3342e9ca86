"""Makes the StatefulSets of a LeaderWorkerSet and replaces its groups, following LWS v0.7.0.

As in v0.10.0, the workers of an earlier leader can't cause the deletion of its successor.
Left out: subgroups, placement, networkConfig, and the pace of a rolling update.
"""

from __future__ import annotations

import json
from typing import Any

from tests.support.kubernetes.controllers.client import WatchingClient
from tests.support.kubernetes.controllers.objects import (
    add_metadata,
    child_of,
    conditions,
    container_restarts,
    digest,
    env_entries,
    is_terminating,
    set_condition,
)

PREFIX = "leaderworkerset.sigs.k8s.io/"
_REVISION = "template-revision-hash"


def reconcile(client: WatchingClient, lws: Any) -> None:
    wanted = _leader_set(lws)
    leaders = client.children(lws, "StatefulSet").get(lws["metadata"]["name"])
    if leaders is None:
        client.create(wanted)
        return
    replicas = lws["spec"]["replicas"]
    if _label(leaders, _REVISION) != _revision(lws) or leaders["spec"]["replicas"] != replicas:
        client.patch(leaders, wanted)
    ready = sum(_reconcile_group(client, lws, leader) for leader in client.children(leaders, "Pod").values())
    lws["status"] |= {"replicas": replicas, "readyReplicas": ready}
    set_condition(lws, "Available", "AllGroupsReady", ready == replicas)
    set_condition(lws, "Progressing", "GroupsProgressing", ready != replicas)


def admit(pod: Any) -> None:
    """Give a new pod the labels and variables that depend on its name, which no template can hold."""
    metadata = pod["metadata"]
    ordinal = metadata["name"].rpartition("-")[2]
    if metadata["labels"].get(f"{PREFIX}worker-index") == "0":
        labels = {"group-index": ordinal, "group-key": digest(f"{metadata['namespace']}/{metadata['name']}")}
    else:
        labels = {"worker-index": ordinal}
    add_metadata(pod, "labels", labels, PREFIX)
    leader = f"{_label(pod, 'name')}-{_label(pod, 'group-index')}"
    variables = {
        "LWS_LEADER_ADDRESS": f"{leader}.{pod['spec'].get('subdomain', '')}.{metadata['namespace']}",
        "LWS_GROUP_SIZE": metadata["annotations"][f"{PREFIX}size"],
        "LWS_WORKER_INDEX": _label(pod, "worker-index"),
    }
    for container in pod["spec"]["containers"] + pod["spec"].get("initContainers", []):
        others = [entry for entry in container.get("env", []) if entry["name"] not in variables]
        container["env"] = env_entries(variables) + others


def _label(target: Any, name: str) -> str:
    return str(target["metadata"]["labels"][PREFIX + name])


def _revision(lws: Any) -> str:
    return digest(json.dumps(lws["spec"]["leaderWorkerTemplate"], sort_keys=True))[:10]


def _reconcile_group(client: WatchingClient, lws: Any, leader: Any) -> bool:
    """Complete or delete a group, and return whether it is ready.

    Only the leader is ever deleted here. So the workers of an evicted leader run until it is gone, when the
    garbage collector finds them.
    """
    if is_terminating(leader):
        return False
    group = lws["spec"]["leaderWorkerTemplate"]
    workers = client.children(leader, "StatefulSet").get(leader["metadata"]["name"])
    pods = [leader, *client.children(workers, "Pod").values()] if workers else [leader]
    is_broken = any(is_terminating(pod) or container_restarts(pod) for pod in pods)
    if is_broken and group["restartPolicy"] == "RecreateGroupOnPodRestart":
        client.delete(leader, "Foreground")
        return False
    lacks_workers = workers is None and group["size"] > 1
    may_start = lws["spec"]["startupPolicy"] == "LeaderCreated" or "Ready" in conditions(leader)
    if lacks_workers and may_start:
        client.create(_worker_set(lws, leader))
    return bool(sum("Ready" in conditions(pod) for pod in pods) == group["size"])


def _stateful_set(lws: Any, owner: Any, template: Any, selector: dict[str, str]) -> Any:
    spec = {
        "serviceName": lws["metadata"]["name"],
        "podManagementPolicy": "Parallel",
        "selector": {"matchLabels": {PREFIX + key: value for key, value in selector.items()}},
        "template": template,
    }
    made = child_of(owner, "StatefulSet", owner["metadata"]["name"], {"spec": spec})
    labels = {"name": lws["metadata"]["name"], _REVISION: _revision(lws)}
    size = lws["spec"]["leaderWorkerTemplate"]["size"]
    add_metadata(made, "labels", labels, PREFIX)
    add_metadata(made["spec"]["template"], "labels", labels | selector, PREFIX)
    add_metadata(made["spec"]["template"], "annotations", {"size": size}, PREFIX)
    return made


def _leader_set(lws: Any) -> Any:
    group = lws["spec"]["leaderWorkerTemplate"]
    template = group.get("leaderTemplate", group["workerTemplate"])
    leaders = _stateful_set(lws, lws, template, {"name": lws["metadata"]["name"], "worker-index": "0"})
    leaders["spec"]["replicas"] = lws["spec"]["replicas"]
    add_metadata(leaders, "annotations", {"replicas": lws["spec"]["replicas"]}, PREFIX)
    return leaders


def _worker_set(lws: Any, leader: Any) -> Any:
    group = lws["spec"]["leaderWorkerTemplate"]
    selector = {key: _label(leader, key) for key in ("name", "group-index", "group-key")}
    workers = _stateful_set(lws, leader, group["workerTemplate"], selector)
    workers["spec"] |= {"replicas": group["size"] - 1, "ordinals": {"start": 1}}
    add_metadata(workers, "labels", selector, PREFIX)
    add_metadata(
        workers["spec"]["template"], "annotations", {"leader-name": leader["metadata"]["name"]}, PREFIX
    )
    return workers
