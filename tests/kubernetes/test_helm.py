"""The Helm chart, against kustomize and a real API server."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.kubernetes.api_server import api_server
from tests.kubernetes.cluster import PROGRAMS

pytestmark = pytest.mark.slow

CHART = Path(__file__).parents[2] / "deploy/kubernetes"
OPTIONS = {
    "healing": "healing=true",
    "least-privilege": "leastPrivilege=true",
    "selinux": "selinux=true",
    "host-folder": "hostFolder=/home/kubernetes/bin/cws",
}


def run(program: str, *words: object) -> str:
    done = subprocess.run([PROGRAMS / program, *map(str, words)], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr + done.stdout
    return done.stdout


def objects(text: str) -> dict[tuple[str, str, str], Any]:
    found = [one for one in yaml.safe_load_all(text) if one]
    return {(o["kind"], o["metadata"].get("namespace", ""), o["metadata"]["name"]): o for o in found}


def test_every_component_is_a_value() -> None:
    assert {file.parent.name for file in CHART.glob("*/kustomization.yaml")} == {"base", *OPTIONS}


@pytest.mark.parametrize("components", [[], *([one] for one in OPTIONS), list(OPTIONS)], ids="+".join)
def test_the_chart_renders_what_kustomize_does(components: list[str], tmp_path: Path) -> None:
    copy = shutil.copytree(CHART, tmp_path / "copy")
    settings = {"name": "settings", "namespace": "cw-snapshot", "behavior": "merge"}
    settings |= {"literals": ["CW_SNAPSHOT_THREADS=8"], "options": {"disableNameSuffixHash": True}}
    image = {"name": "localhost/cw-snapshot", "newName": "example.org/cw", "newTag": "1"}
    overlay = {"resources": ["base"], "components": components, "images": [image]}
    (copy / "kustomization.yaml").write_text(json.dumps(overlay | {"configMapGenerator": [settings]}))
    values = ["image=example.org/cw:1", "settings.CW_SNAPSHOT_THREADS=8", *map(OPTIONS.get, components)]
    chosen = [f"--set={value}" for value in values]
    run("helm", "lint", "--strict", CHART, *chosen)
    ours = objects(run("helm", "template", CHART, *chosen))
    pod = ours["DaemonSet", "cw-snapshot", "agent"]["spec"]["template"]
    del pod["metadata"]["annotations"]["checksum/settings"]  # kustomize renames the ConfigMap instead
    assert ours == objects(run("kubectl", "kustomize", copy))


def test_a_misspelled_value_is_refused() -> None:
    with pytest.raises(AssertionError, match='no value "heeling"'):
        run("helm", "template", CHART, "--set=heeling=true")


@pytest.mark.parametrize("value", ["--set-string=healing=false", "--set=image.tag=1"])
def test_a_value_of_the_wrong_type_is_refused(value: str) -> None:
    with pytest.raises(AssertionError, match="must be a"):
        run("helm", "template", CHART, value)


def test_install_and_upgrade(tmp_path: Path) -> None:
    with api_server(tmp_path) as server:
        config = tmp_path / "kubeconfig"
        config.touch(0o600)
        helm = (
            *("--kubeconfig", config, "--kube-apiserver", f"https://127.0.0.1:{server.port}"),
            *("--kube-ca-file", tmp_path / "ca.pem", "--kube-token", (tmp_path / "admin").read_text()),
            *("upgrade", "--install", "cw-snapshot", CHART, "--namespace", "kube-system"),
            "--take-ownership",  # of the namespace and the roles that this server starts with
        )
        role = "/apis/rbac.authorization.k8s.io/v1/clusterroles/cw-snapshot-healing"
        agents = "/apis/apps/v1/namespaces/cw-snapshot/daemonsets/agent"
        run("helm", *helm)
        with pytest.raises(AssertionError, match="NotFound"):
            server.ask("GET", role)
        run("helm", *helm, "--set=nodeSelector.pool=gpu", *(f"--set={one}" for one in OPTIONS.values()))
        server.ask("GET", role)
        assert server.ask("GET", agents)["spec"]["template"]["spec"]["nodeSelector"]["pool"] == "gpu"
