"""Runs unchanged Jobs on a real Kubernetes, and keeps their records and snapshots: pods_run.py FOLDER"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.release.schedulers import files
from tests.support.kubernetes import images
from tests.support.kubernetes.cluster import Kubernetes, until
from tests.support.kubernetes.pods import APART
from tests.support.kubernetes.protected import ChartSite, LabelledTenant, chart_site

RUNS = "cw-snapshot-runs"
STORE = "cw-snapshot-store"


def objects(cluster: Kubernetes, namespace: str, kinds: str) -> list[Any]:
    return json.loads(cluster.kubectl("get", "-n", namespace, kinds, "-o", "json"))["items"]


def config_maps(cluster: Kubernetes, namespace: str, key: str = "document.json") -> list[Any]:
    """Return the ConfigMaps that have this key: by default, those that hold our documents."""
    return [entry for entry in objects(cluster, namespace, "configmaps") if key in entry.get("data", ())]


@contextmanager
def watching(cluster: Kubernetes) -> Iterator[list[tuple[str, Any]]]:
    """Yield a list that afterwards has every document of the runs' namespace, with its key."""
    states: list[tuple[str, Any]] = []
    line = r"jsonpath={.metadata.annotations.cw-snapshot/key} {.data.document\.json}{'\n'}"
    command = [*cluster.enter, "kubectl", "get", "-n", RUNS, "configmaps", "--watch", "-o", line]
    with tempfile.TemporaryFile("w+") as output:
        with subprocess.Popen(command, env=cluster.environment, stdout=output) as watch:
            try:
                yield states
            finally:
                watch.terminate()
        output.seek(0)
        for entry in filter(str.strip, output):
            key, _, document = entry.partition(" ")
            states.append((key, json.loads(document)))


def submit(site: ChartSite, namespace: str, size: int) -> LabelledTenant:
    team = LabelledTenant(site, namespace)
    shutil.copy(files.PROGRAM, team.data)
    template = team.template(size)
    template["spec"]["affinity"] = APART
    template["spec"]["containers"][0]["command"] = ["/data/count"]
    team.submit("job", template, size)
    return team


def record(site: ChartSite, folder: Path) -> None:
    cluster = site.cluster

    def wait_for(what: str, **wanted: object) -> None:
        until(what, lambda: any(run["generation"].items() >= wanted.items() for run in team.records()))

    with watching(cluster) as states:
        observed = submit(site, "observed", 1)
        team = submit(site, "team", 2)
        team.wait_for_adoption()
        until("the other run has its reason", observed.records)

        team.suspend("job", True)
        until("the pods are gone", lambda: not team.all_pods(), 120)
        wait_for("it is saved", has_snapshot=True)
        saved = {namespace: config_maps(cluster, namespace) for namespace in (RUNS, STORE)}
        files.keep_repository(site.repository, folder)

        team.suspend("job", False)
        wait_for("it is resumed", number=0, eviction="", restoring_at=0)
        until("its pods run", lambda: len(team.pods("Running")) == 2)
        policy = config_maps(cluster, "cw-snapshot", "policy.yaml")
        saved["objects"] = [*objects(cluster, "team", "jobs,pods"), *policy]
        files.write(folder, "saved", saved)

        # A rank that fails by itself ends the generation, and the next one starts from the beginning.
        for pod in team.all_pods():
            for pid in cluster.pids(pod, "train"):
                if Path(f"/proc/{pid}/comm").read_text() == "count\n":
                    os.kill(pid, signal.SIGKILL)
        wait_for("it has started anew", number=1, state="adopted")
    files.write(folder, "states", list(files.distinct(states)))


def main(folder: Path) -> None:
    # The cluster's agents run the release, with this checkout's dependencies. The webhook is not root.
    (files.PROJECT / ".venv").symlink_to(sys.prefix)
    for folder_of_release in (files.PROJECT, Path(sys.prefix)):
        folder_of_release.chmod(0o755)
    images.AGENT_MOUNTS += [sys.prefix, str(Path(__file__).parents[3])]
    with tempfile.TemporaryDirectory(prefix="cw-") as work, chart_site(Path(work)) as site:
        try:
            record(site, folder)
        finally:
            logs = ("logs", "--all-containers", "--prefix", "--ignore-errors", "--tail=15")
            print(site.cluster.run(*logs, "-n", "cw-snapshot", "-l", "app.kubernetes.io/name").stdout)
            print(
                site.cluster.run("get", "-n", "team", "pods,events").stdout, config_maps(site.cluster, RUNS)
            )


if __name__ == "__main__":
    main(Path(sys.argv[1]))
