"""A node for wrapped pods: a real containerd, driver and agent. A table is their API server."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from pathlib import Path

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from tests.support.containers.image import JOBS
from tests.support.containers.pods import Pods
from tests.support.engine import eventually
from tests.support.kubernetes import table_api
from tests.support.lab.cluster import EXCHANGE


class WrappingNode:
    """Does what the Job's controller and the kubelet do."""

    def __init__(self, engine, lab, runtime):
        self.runtime = runtime
        self.pods = Pods(engine, lab, runtime, EXCHANGE)
        self.agent = self.pods.agents["n1"]
        self.api = table_api.TableApi()
        self.api.install()
        self.data = engine.folder / "data"
        self.data.mkdir()
        self.file = engine.folder / "objects.json"
        words = self.agent.process.args
        self.state_dir = state_dir = Path(words[words.index("--state-dir") + 1])
        self.documents = PodRunDocuments.of(Settings(state_dir))
        words = [sys.executable, "-P", table_api.__file__, self.file, self.agent.folder, state_dir]
        with engine.other_process(words, stdout=subprocess.PIPE).stdout as output:
            assert output.readline() == b"ready\n"

    def publish(self):
        self.file.with_suffix(".new").write_text(json.dumps(self.api.objects))
        self.file.with_suffix(".new").replace(self.file)

    def job(self, size, command, mounts=(), annotations=None, **spec):
        main = {"name": "main", "command": command, "volumeMounts": list(mounts)}
        template = {"metadata": {"annotations": annotations or {}}, "spec": {"containers": [main], **spec}}
        return self.api.job(size, template=template)

    def start(self, name, job, index=0, volumes=(), network=None, **how):
        pod = self.api.pod(name, job, index)
        self.publish()
        notes = {"container-type": "container", "container-name": "main", "image-name": "image"}
        notes |= {"sandbox-name": name, "sandbox-namespace": "team"}
        return pod, self.runtime.run(
            pod["spec"]["containers"][0]["command"],
            volumes=[f"{self.agent.folder}:/.cw-snapshot:ro", f"{self.data}:/data", JOBS, *volumes],
            network=network or self.pods.network()[0],
            options=[f"--annotation=io.kubernetes.cri.{key}={value}" for key, value in notes.items()],
            **how,
        )

    def take(self, engine):
        engine.ok("take", self.documents.runs()[0].job, "--state-dir", self.state_dir)

    def evict(self, pod, box, grace=None):
        """Return the container's exit status, once its pod is gone."""
        table_api.evict(pod, time.time(), grace)
        self.publish()
        status = box.stop()
        self.api.remove(pod)
        return status

    def wait_for_adoption(self):
        eventually(
            "it is adopted", lambda: [run.generation.state for run in self.documents.runs()] == ["adopted"]
        )
