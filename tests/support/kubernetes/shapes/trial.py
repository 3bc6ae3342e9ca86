"""Takes some shapes, and their twins that have opted out, through one eviction onto another node."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.records.kubernetes.owners import owner_kind_of, roles_of
from tests.support.build import JOBS
from tests.support.engine import whole_lines
from tests.support.kubernetes import images
from tests.support.kubernetes.cluster import NODES, Kubernetes, until
from tests.support.kubernetes.controllers import manifests
from tests.support.kubernetes.controllers.objects import conditions, env_entries
from tests.support.kubernetes.deployment import host_folders, name_of
from tests.support.kubernetes.disruptions import evict
from tests.support.kubernetes.pods import APART, node_of
from tests.support.kubernetes.protected import LabelledTenant
from tests.support.kubernetes.shapes.catalog import ManifestShape

_ETCD = "10.91.0.254:2479"
_PORTS = count(20000)
_IDLE = """
import os, signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
while not os.path.exists("/data/model"):
    time.sleep(1)
"""
# As in the manifests, ranks find each other by the names that their owners give them.
_FIRST_POD = {
    "job": "llama-0.llama",
    "jobset": "llama-workers-0-0.llama",
    "trainjob": "llama-node-0-0.llama",
    "mpijob": "llama-launcher.llama",
    "volcanojob": "llama-master-0.llama",
    "statefulset": "llama-0.llama",
    "tfjob": "llama-worker-0",
    "jaxjob": "llama-worker-0",
}
_START = """cd /data; TRAIN="python3 lockstep.py --port $PORT"
case ${MASTER_ADDR:-} in $HOSTNAME | $HOSTNAME.*) OF_TWO=0 ;; *) OF_TWO=1 ;; esac
export RANK=${RANK:-${JOB_COMPLETION_INDEX:-$((OF_TWO * (WORLD_SIZE > 1)))}}
"""
_SUCCESS = {"Complete", "Completed", "Succeeded"}


@dataclass(frozen=True)
class OwnerEnd:
    has_succeeded: bool
    starts: int
    """How often its training has begun from the top."""
    repeated_steps: int
    """Of those that it had finished before the eviction."""


@dataclass(frozen=True)
class ManifestOutcome:
    reason: str
    """What the status has said before the eviction; empty for `protected`."""
    ours: OwnerEnd
    twin: OwnerEnd

    @property
    def has_resumed(self) -> bool:
        return self.ours == OwnerEnd(has_succeeded=True, starts=1, repeated_steps=0)


@contextmanager
def rendezvous_etcd(cluster: Kubernetes) -> Iterator[dict[str, str]]:
    """Serve the API version 2 that torchrun needs, outside any job. Yield the variables for the shapes."""
    client = cluster.folder / "python-etcd"
    pip = [sys.executable, "-m", "pip", "-q", "install", "--target", client, "python-etcd==0.4.5"]
    subprocess.run(pip, check=True)
    server = [Path(sys.prefix, "bin/etcd"), "--enable-v2", f"--data-dir={cluster.folder}/rendezvous"]
    server += [f"--{kind}-client-urls=http://{_ETCD}" for kind in ("listen", "advertise")]
    server.append("--listen-peer-urls=http://127.0.0.1:2480")
    with (cluster.folder / "rendezvous.log").open("w") as log:
        process = subprocess.Popen([*cluster.enter, "setpriv", "--pdeathsig=KILL", *server], stderr=log)
    try:
        yield {
            "ETCD": _ETCD,
            "PYTHONPATH": str(client),
            "TORCHRUN": f"{sys.executable} -m torch.distributed.run",
        }
    finally:
        process.kill()
        process.wait()


class ShapedJob:
    """A shape in a namespace of its own. It starts on the first nodes, and one rank must then move."""

    def __init__(
        self, team: LabelledTenant, shape: ManifestShape, variables: Mapping[str, str], *, is_twin: bool
    ) -> None:
        self.team = team
        self.shape = shape
        self._lines_at_eviction = 0
        team.allow_any_pod()
        shutil.copy(JOBS / "lockstep.py", team.data)
        team.cluster.kubectl("label", "node", *NODES[: shape.pods], f"{team.name}=on")
        template = self._template(variables)
        if is_twin:
            template["metadata"]["labels"]["cw-snapshot/protect"] = "false"
        objects = getattr(manifests, shape.kind)("llama", team.name, template, shape.pods)
        self._adapt(objects[-1])
        self._path = owner_kind_of(objects[-1]).path(team.name, "llama")
        service = {"clusterIP": "None", "selector": {"team": "nlp"}, "publishNotReadyAddresses": True}
        needs_service = shape.kind in ("job", "statefulset")
        services = [manifests.manifest("Service", "llama", team.name, service)] if needs_service else []
        team.cluster.apply(*services, *objects)

    def _template(self, variables: Mapping[str, str]) -> Any:
        shape = self.shape
        template = self.team.template(shape.pods, _START + shape.script)
        spec = template["spec"]
        container = spec["containers"][0]
        del spec["securityContext"], container["securityContext"]
        own = {"PORT": next(_PORTS), "NAMESPACE": self.team.name}
        if shape.kind in _FIRST_POD:
            own["MASTER_ADDR"] = _FIRST_POD[shape.kind]
        container["env"] += env_entries({**variables, **own})
        if "$TORCHRUN" in shape.script:  # the image gets torch from the node
            folders = {"/usr", sys.base_prefix, str(images.CHECKOUT), variables["PYTHONPATH"]}
            volumes, mounts = host_folders(sorted(folders))
            spec["volumes"] += volumes
            container["volumeMounts"] += mounts
        for number, (path, source) in enumerate(shape.volumes.items()):
            spec["volumes"].append({"name": f"own{number}", **source})
            container["volumeMounts"].append({"name": f"own{number}", "mountPath": path})

        def helper(name: str, program: str) -> dict[str, Any]:
            shared = {key: container[key] for key in ("image", "volumeMounts")}
            return shared | {"name": name, "command": ["python3", "-c", program]}

        spec["initContainers"] = [helper("prepare", shape.init)] if shape.init else []
        if shape.sidecar == "native":
            spec["initContainers"].append(
                helper("sidecar", _IDLE) | {"restartPolicy": "Always", "volumeMounts": []}
            )
        if shape.sidecar == "plain":
            spec["containers"].append(helper("sidecar", _IDLE))
        container |= shape.container
        spec |= {"affinity": APART, "nodeSelector": {self.team.name: "on"}, "subdomain": "llama"}
        spec |= {"terminationGracePeriodSeconds": 5} | shape.pod
        return template

    def _adapt(self, owner: Any) -> None:
        """Set what the builders ignore or choose themselves. A restartPolicy of None is the default."""
        shape = self.shape
        spec = owner["spec"]
        roles = owner_kind_of(owner).roles
        restart = {key: value for key, value in shape.pod.items() if key == "restartPolicy"}
        if roles:
            for role in roles_of(owner, roles).values():
                role |= restart
                if role.get("restartPolicy", "") is None:
                    del role["restartPolicy"]
        elif shape.kind == "job":
            spec["template"]["spec"] |= restart
        elif shape.kind == "jobset":
            spec = spec["replicatedJobs"][0]["template"]["spec"]
        spec |= shape.owner

    def lines(self) -> list[list[str]]:
        path = self.team.data / "steps"
        return [line.split() for line in whole_lines(path.read_text())] if path.exists() else []

    def evict_rank(self) -> None:
        pod = sorted(self.team.pods("Running"), key=name_of)[self.shape.evicted_rank]
        others = [node for node in NODES if node != node_of(pod)]
        self.team.cluster.kubectl("label", "node", "--overwrite", *others, f"{self.team.name}=on")
        self.team.cluster.kubectl("label", "node", node_of(pod), f"{self.team.name}-")
        self._evicted = pod["metadata"]["uid"]
        self._lines_at_eviction = len(self.lines())
        evict(self.team, pod)

    def _conditions(self) -> set[str]:
        """A Volcano Job has a phase instead. A StatefulSet never ends, so its training's result counts."""
        if self.shape.kind == "statefulset":
            return {"Succeeded"} if (self.team.data / "model").exists() else set()
        owner = json.loads(self.team.cluster.kubectl("get", "--raw", self._path))
        return {*conditions(owner), owner.get("status", {}).get("state", {}).get("phase")}

    def has_left(self) -> bool:
        return self._evicted not in [pod["metadata"]["uid"] for pod in self.team.all_pods()]

    def is_over(self) -> bool:
        """Let the job end once its evicted pod is gone, and return whether its owner has ended."""
        if not (self.team.data / "end").exists():
            if not self.has_left():
                return False
            (self.team.data / "end").touch()
        return bool(self._conditions() & {*_SUCCESS, "Failed"})

    def end(self) -> OwnerEnd:
        lines = self.lines()
        steps = [(rank, step) for rank, _, step in lines]
        return OwnerEnd(
            bool(_SUCCESS & self._conditions()) and (self.team.data / "model").exists(),
            starts=len({run for rank, run, _ in lines if rank == "0"}),
            repeated_steps=len(set(steps[: self._lines_at_eviction]) & set(steps[self._lines_at_eviction :])),
        )


def evict_all(
    teams: Iterator[LabelledTenant], shapes: Sequence[ManifestShape], variables: Mapping[str, str]
) -> dict[str, ManifestOutcome]:
    """Return the outcomes by the shapes' names."""
    ours = [ShapedJob(next(teams), shape, variables, is_twin=False) for shape in shapes]
    twins = [ShapedJob(next(teams), shape, variables, is_twin=True) for shape in shapes]
    jobs = ours + twins
    until("all train", lambda: all(len(job.lines()) > 4 for job in jobs), 400)

    def reasons() -> list[str]:
        listed = json.loads(ours[0].team.site.status("--json"))["fleet"]["jobs"]
        # No node reboots here, and a job gets that reason only if it has no other.
        by_namespace = {entry["user"]: entry["code"].replace("no-retry-at-reboot", "") for entry in listed}
        return [by_namespace.get(job.team.name, "not listed") for job in ours]

    with suppress(AssertionError):  # the caller judges them
        until("all are judged", lambda: reasons() == [shape.reason for shape in shapes], 180)
    said = reasons()
    # One save at a time: the three nodes share this machine's few cores, and a pod waits 5 s for an answer.
    for job in jobs:
        job.evict_rank()
        if job in ours:
            until("its pod is gone", job.has_left)

    def are_over() -> bool:
        jobs[:] = [job for job in jobs if not job.is_over()]
        return not jobs

    with suppress(AssertionError):  # a job that hangs has not succeeded
        until("all are over", are_over, 400)
    return {
        shape.name: ManifestOutcome(reason, job.end(), twin.end())
        for shape, reason, job, twin in zip(shapes, said, ours, twins, strict=True)
    }
