"""What the shipped manifests need in order to start on any node. tests/kubernetes applies them."""

from __future__ import annotations

import re
from dataclasses import fields
from pathlib import Path
from typing import Any

import yaml

from cw_snapshot.coordinator.config.settings import Settings

DEPLOY = Path(__file__).parents[5] / "deploy/kubernetes"

_FILES = yaml.safe_load((DEPLOY / "base/kustomization.yaml").read_text())["resources"]
OBJECTS = [one for name in _FILES for one in yaml.safe_load_all((DEPLOY / "base" / name).read_text())]


def base(kind: str) -> Any:
    (found,) = (one for one in OBJECTS if one["kind"] == kind)
    return found


POD = base("DaemonSet")["spec"]["template"]["spec"]
FOLDERS = {volume["name"]: volume["hostPath"]["path"] for volume in POD["volumes"] if "hostPath" in volume}


def test_criu_sees_securityfs_and_no_node_needs_to_have_it() -> None:
    assert {path for path in FOLDERS.values() if path.startswith("/sys")} == {"/sys/fs/cgroup", "/sys/kernel"}
    for container in POD["containers"][:2]:
        shown = {mount["mountPath"]: FOLDERS.get(mount["name"]) for mount in container["volumeMounts"]}
        assert shown["/sys/kernel"] == "/sys/kernel"


def test_the_priority_class_has_a_quota() -> None:
    quota = base("ResourceQuota")
    assert quota["metadata"]["namespace"] == base("DaemonSet")["metadata"]["namespace"]
    assert quota["spec"]["scopeSelector"]["matchExpressions"][0]["values"] == [POD["priorityClassName"]]


def test_agents_write_only_in_the_namespace_of_their_store() -> None:
    # The one exception, for the key of a new repository, can neither read nor change anything.
    new_secrets = {"apiGroups": [""], "resources": ["secrets"], "verbs": ["create"]}
    writing = [
        role["metadata"].get("namespace")
        for role in OBJECTS
        if any(
            set(rule["verbs"]) - {"get", "list", "watch"}
            for rule in role.get("rules", ())
            if rule != new_secrets
        )
    ]
    assert writing == [f"{base('DaemonSet')['metadata']['namespace']}-store"]
    for container in (POD["initContainers"][0], POD["containers"][2]):
        assert "--store-namespace=$(NAMESPACE)-store" in container["args"]


def test_one_setting_reaches_every_use_of_the_host_folder() -> None:
    claimed = next(yaml.safe_load_all((DEPLOY / "examples/claim.yaml").read_text()))
    assert FOLDERS["standby"] == claimed["spec"]["hostPath"]["path"] == "/opt/cws", "running jobs mount it"
    (replacement,) = yaml.safe_load((DEPLOY / "host-folder/kustomization.yaml").read_text())["replacements"]
    agents, volumes = replacement["targets"]
    assert agents["fieldPaths"] == ["spec.template.spec.volumes.[name=standby].hostPath.path"]
    key, value = volumes["select"]["labelSelector"].split("=")
    assert claimed["metadata"]["labels"][key] == value


def test_the_policy_for_gpus_differs_only_in_that() -> None:
    plain = yaml.safe_load((DEPLOY / "base/policy.yaml").read_text())
    for policy in plain["policies"]:
        policy["gpu"] = True
    assert yaml.safe_load((DEPLOY / "gpu/policy.yaml").read_text()) == plain


def test_the_chart_knows_every_setting() -> None:
    page = (DEPLOY.parents[1] / "docs/reference/settings.md").read_text()
    read = {f"CW_SNAPSHOT_{setting.name.upper()}" for setting in fields(Settings)}
    documented = set(re.findall(r"CW_SNAPSHOT_[A-Z_]+", page))
    assert (read | documented) - set((DEPLOY / "settings.txt").read_text().split()) == set()


def test_pod_conditions_have_the_status_that_strict_validation_demands() -> None:
    examples = "".join(file.read_text() for file in DEPLOY.glob("examples/*.yaml"))
    rules = [yaml.safe_load(found) for found in re.findall(r"onPodConditions: (\[.*\])", examples)]
    assert len(rules) == examples.count("onPodConditions") > 0
    assert {condition.get("status") for rule in rules for condition in rule} == {"True"}
