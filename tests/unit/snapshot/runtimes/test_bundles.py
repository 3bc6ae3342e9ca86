"""What is read from monitors, OCI configurations and mount tables."""

from __future__ import annotations

from pathlib import Path

import pytest

from cw_snapshot.errors import UsageError
from cw_snapshot.snapshot.runtimes import bundles, container_details, lookup

NOTES = {
    "io.container.manager": "cri-o",
    "io.kubernetes.pod.namespace": "forged",
    "io.kubernetes.cri.container-type": "container",
    "io.kubernetes.cri.container-name": "main",
    "io.kubernetes.cri.image-name": "image",
    "io.kubernetes.cri.sandbox-name": "noted-0",
    "io.kubernetes.cri.sandbox-namespace": "noted",
}
CRIO = "k8s_train_llama-0_team_1f-2e_3"


@pytest.mark.parametrize(
    ("runtime", "name", "options", "expected"),
    [
        ("podman", CRIO, {}, ("cri-o", "team", "llama-0", "train")),
        ("podman", CRIO.replace("train", "POD"), {}, ("cri-o", "team", "llama-0", "")),
        ("podman", CRIO, {"--api-version": "1"}, ("podman", "", "", CRIO)),
        ("containerd", "id", {"-namespace": "k8s.io"}, ("containerd", "noted", "noted-0", "main")),
        ("containerd", "id", {"-namespace": "default"}, ("containerd", "", "", "id")),
        ("containerd", "id", {"-namespace": "moby"}, ("docker", "", "", "id")),
    ],
)
def test_the_monitor_decides_what_is_a_pod(runtime, name, options, expected):
    monitor = bundles.RuntimeMonitor(1, options)
    found = bundles.with_names(
        bundles.OciBundle(runtime, "id", name, 2, monitor, Path(), {"annotations": NOTES})
    )
    assert (found.runtime, found.namespace, found.pod, found.name) == expected


@pytest.mark.parametrize("text", ["", "pod", "/pod", "team/", "a/b/c/d"])
def test_a_pod_needs_its_namespace(text):
    with pytest.raises(UsageError):
        lookup.by_pod(text)


def test_a_mapped_user_counts_as_the_hosts():
    ranges = [{"containerID": 0, "hostID": 7, "size": 1}, {"containerID": 1, "hostID": 5000, "size": 100}]
    assert (
        container_details.host_uid({"process": {"user": {"uid": 1}}, "linux": {"uidMappings": ranges}})
        == 5000
    )


def test_unlimited_is_no_limit():
    resources = {"memory": {"limit": -1}, "cpu": {"quota": 75_000, "period": 50_000}, "pids": {"limit": 0}}
    assert container_details.limits({"linux": {"resources": resources}}) == {"cpus": 1.5}
