"""A cluster with the Helm chart, and namespaces that have nothing of ours but the label."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.kubernetes import images
from tests.support.kubernetes.chart import DEPLOY
from tests.support.kubernetes.cluster import NODES, Kubernetes, running, until
from tests.support.kubernetes.controllers import manifests, running_controllers
from tests.support.kubernetes.deployment import (
    Tenant,
    add_checkout,
    host_folders,
    make_authority,
    name_of,
    on_node,
    wait_for_agents,
)
from tests.support.kubernetes.twin_steps import TEST_FILES

RESUME_WAIT = 40
POLICY = f"""\
version: 1
defaults: {{max_pause: 5m, retention: {{keep_last: 2}}}}
policies:
  - {{name: observed, selector: {{scheduler: kubernetes, namespace: "observed*"}}, unchanged_jobs: observe}}
  - name: impatient
    selector: {{scheduler: kubernetes, namespace: "impatient*"}}
    schedule: {{every: 1h, start_after: 1s}}
    resume_wait: {RESUME_WAIT}s
  - name: eager
    selector: {{scheduler: kubernetes, namespace: "eager*"}}
    schedule: {{every: 1h, start_after: 1s}}
  - name: recovers
    selector: {{scheduler: kubernetes, namespace: "recovers*"}}
    schedule: {{every: 1h, start_after: 1s}}
    on_node_loss: recover
    recover: {{failed_gpus: true}}
  - name: stepwise
    selector: {{scheduler: kubernetes, namespace: "stepwise*"}}
    schedule: {{every: 1h, start_after: 1h}}
    on_node_loss: recover
    recover: {{failed_gpus: true}}
    same_step: true
  - name: mirrored
    selector: {{scheduler: kubernetes, namespace: "mirrored*"}}
    schedule: {{every: 1h, start_after: 1h}}
    on_node_loss: recover
    recover: {{failed_gpus: true}}
    mirror: auto
  - name: often
    selector: {{scheduler: kubernetes, namespace: "often*"}}
    schedule: {{every: 20s, start_after: 1s}}
  - name: moving
    selector: {{scheduler: kubernetes, namespace: "moving*"}}
    schedule: {{every: 1h, start_after: 1s}}
    migrate: {{on: [drain], every: 1s}}
  - {{name: gpus, selector: {{scheduler: kubernetes, namespace: "gpus*"}}, triggers: [on_drain], gpu: true}}
  - name: protected-links
    selector: {{scheduler: kubernetes, namespace: "linksgpus*"}}
    triggers: [on_drain]
    gpu: true
    link_failover: true
  - name: links
    selector: {{scheduler: kubernetes, namespace: "links*"}}
    unchanged_jobs: ignore
    link_failover: true
  - {{name: others, selector: {{scheduler: kubernetes}}, schedule: {{every: 1h, start_after: 1h}}}}
"""
OWNERS = (
    "trainjobs,leaderworkersets,pytorchjobs,jaxjobs,xgboostjobs,tfjobs,mpijobs,vcjob,jobsets,cronjobs,jobs"
)


class ChartSite:
    """The administrator of a cluster that has the chart."""

    def __init__(self, cluster: Kubernetes, chart: Path = DEPLOY) -> None:
        self.cluster = cluster
        self.chart = chart
        self.repository = cluster.folder / "shared/repository"
        self.program = images.CHECKOUT / ".venv/bin/cw-snapshot"
        """It creates the repository."""
        self._without_agent: tuple[str, ...] = ()

    def helm(self, *words: object, given: str = "") -> str:
        command = [*self.cluster.enter, "helm", "-n", "kube-system", *map(str, words)]
        done = subprocess.run(
            command, input=given, env=self.cluster.environment, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def install(self, **more: object) -> None:
        """Install or upgrade the chart, and wait for its pods."""
        cluster = self.cluster
        volumes, mounts = host_folders([str(self.repository.parent)], "shared")
        values = {
            "image": images.AGENT,
            "policy": POLICY,
            "healing": True,
            "settings": {"CW_SNAPSHOT_REPOSITORY": str(self.repository), "CW_SNAPSHOT_MAX_PAUSE": "60s"},
            "nodeSelector": {"agent": "on"},
            "extraVolumes": volumes,
            "extraVolumeMounts": mounts,
        }
        is_first = not self.repository.exists()
        self.helm(
            "upgrade", "--install", "cw-snapshot", self.chart, "--values=-", given=json.dumps(values | more)
        )
        add_checkout(cluster)
        if is_first:
            self.repository.parent.mkdir(exist_ok=True)
            subprocess.run([self.program, "repo", "init", "--repo", self.repository], check=True)
            make_authority(cluster.folder)
            files = ("--cert", cluster.folder / "tls.crt", "--key", cluster.folder / "tls.key")
            cluster.kubectl("create", "secret", "tls", "authority", "-n", "cw-snapshot", *files)
            cluster.kubectl("label", "node", *NODES, "agent=on")
        self.wait_until_whole()

    def wait_until_whole(self) -> None:
        self.cluster.kubectl("wait", "--for=condition=Ready", "node", "--all", "--timeout=240s")
        for workload in self.cluster.kubectl("get", "-n", "cw-snapshot", "ds,deploy", "-o", "name").split():
            self.cluster.kubectl("rollout", "status", "-n", "cw-snapshot", workload, "--timeout=240s")
        until("each node has an agent", lambda: len(self._agents()) == len(NODES))
        wait_for_agents(self.cluster)

    def _agents(self) -> set[str]:
        pods = self.cluster.pods("cw-snapshot")
        return {pod["spec"].get("nodeName") for pod in pods if name_of(pod).startswith("agent-")} - {None}

    @contextmanager
    def agents_away(self, *nodes: str) -> Iterator[None]:
        self.cluster.kubectl("label", "node", *nodes, "agent-")
        self._without_agent = nodes
        try:
            until("the agents are gone", lambda: not self._agents() & set(nodes))
            yield
        finally:
            self._without_agent = ()
            self.cluster.kubectl("label", "node", *nodes, "agent=on")
            self.wait_until_whole()

    @contextmanager
    def ignoring_disruptions(self, **more: object) -> Iterator[None]:
        """Set the chart's `ignoreDisruptions`, and `more` values, during the block."""
        self.install(ignoreDisruptions=True, **more)
        self.wait_for_job_admission(adds_policy=True)
        try:
            yield
        finally:
            self.install()
            self.wait_for_job_admission(adds_policy=False)

    def wait_for_job_admission(self, *, adds_policy: bool) -> None:
        """The API server takes a moment to load a changed admission."""
        labels = {"cw-snapshot/protect": "true"}
        self.cluster.apply(
            {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "dry", "labels": labels}}
        )
        words = ("create", "job", "a", "--image=a", "-n", "dry", "--dry-run=server", "-o", "json")
        until(
            "admission has changed",
            lambda: ("DisruptionTarget" in self.cluster.kubectl(*words)) == adds_policy,
        )

    @contextmanager
    def repository_away(self) -> Iterator[None]:
        aside = self.repository.rename(self.repository.with_name("aside"))
        try:
            yield
        finally:
            aside.rename(self.repository)

    def status(self, *options: str, node: str = "") -> str:
        node = node or next(name for name in NODES if name not in self._without_agent)
        return on_node(self.cluster, node, "cluster", "status", *options)


class LabelledTenant(Tenant):
    """A namespace under `restricted`, with our label and the claim `data`."""

    def __init__(self, site: ChartSite, name: str) -> None:
        super().__init__(site.cluster, name, only_data=True)
        self.site = site
        site.cluster.kubectl("label", "namespace", name, "cw-snapshot/protect=true")

    def allow_any_pod(self) -> None:
        self.cluster.kubectl("label", "namespace", self.name, "pod-security.kubernetes.io/enforce-")

    def template(self, pods: int = 1, script: str = "") -> Any:
        """A pod that knows nothing of us. It runs the cheap training, or else a shell script."""
        template = self.example("job.yaml")["spec"]["template"]
        spec = template["spec"]
        container = spec["containers"][0]
        training = container.pop("args")
        container["command"] = ["sh", "-c", script] if script else training
        container["env"][0]["value"] = str(pods)
        if script:
            container["env"].append({"name": "CW_HARMLESS_FILES", "value": TEST_FILES})
        del spec["terminationGracePeriodSeconds"], spec["volumes"][0], container["volumeMounts"][0]
        assert "cw" not in json.dumps(template) or script
        return template

    def submit(self, kind: str, template: Any, pods: int = 1, name: str = "llama", **spec: object) -> None:
        objects = getattr(manifests, kind)(name, self.name, template, pods)
        objects[-1]["spec"] |= spec
        self.cluster.apply(*objects)

    def suspend(self, kind: str, suspended: bool) -> None:
        self.kubectl(
            "patch", kind, "llama", "--type=merge", "-p", json.dumps(manifests.suspension(kind, suspended))
        )

    def records(self) -> list[Any]:
        maps = json.loads(self.cluster.kubectl("get", "-n", "cw-snapshot-runs", "configmaps", "-o", "json"))
        documents = [json.loads(entry["data"].get("document.json", "{}")) for entry in maps["items"]]
        return [record for record in documents if record.get("run", {}).get("namespace") == self.name]

    def wait_for_adoption(self) -> None:
        until("the job is adopted", lambda: {r["generation"]["state"] for r in self.records()} == {"adopted"})

    def fleet(self, node: str = "") -> dict[str, Any]:
        """This namespace's jobs in `cluster status`, by their titles."""
        fleet = json.loads(self.site.status("--json", node=node))["fleet"] or {"jobs": []}
        return {job["id"]: job for job in fleet["jobs"] if job["user"] == self.name}

    def wait_for_codes(self, *codes: str, node: str = "") -> None:
        """Wait until `cluster status` has these reasons; "" is a protected job."""

        def are_listed() -> bool:
            jobs = self.fleet(node)
            print({title: (job["code"], job["evidence"]) for title, job in jobs.items()})
            return sorted(job["code"] for job in jobs.values()) == sorted(codes)

        until(f"the jobs are {codes}", are_listed, 120)

    def events(self, reason: str) -> str:
        return self.kubectl(
            "get", "events", f"--field-selector=reason={reason}", "-o", "jsonpath={..message}"
        )

    def written(self, name: str) -> str:
        """Wait until the job has written a line into a file of the claim `data`."""
        file = self.data / name
        return until(f"{name} is written", lambda: file.exists() and file.read_text(), 120).strip()

    def remove(self) -> None:
        print(
            self.cluster.run(
                "logs", "-n", self.name, "-l", "team", "--prefix", "--tail=40", "--ignore-errors"
            ).stdout
        )
        print(self.kubectl("get", "pods", "-o", "wide"), self.kubectl("get", "events"), self.records())
        self.kubectl("delete", f"{OWNERS},deployments,statefulsets,pods", "--all", "--now", "--wait=false")


@contextmanager
def chart_site(folder: Path) -> Iterator[ChartSite]:
    """A new cluster that has MutatingAdmissionPolicy, the stand-in controllers, and the chart."""
    images.build(folder / "images")
    with running(folder, admission_policies=True) as cluster, running_controllers(cluster):
        site = ChartSite(cluster)
        site.install()
        yield site
