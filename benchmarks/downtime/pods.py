"""The rounds on a Kubernetes of three nodes. Its instants are those of a watch, and of containerd's logs.

The job is an indexed Job, and the peer's namespace lacks our label. The scheduler preempts all its pods.
After the death, the peer's other pod is killed at once, as a JobSet would do; ours stays.

The Job controller waits 10 s before it replaces a lost pod, and twice as long for each further one. That is
left out as a wait in the queue: the pods lose the finalizer by which it counts them. The launch of a pod
includes the mounting of our volume.
"""

from __future__ import annotations

import json
import re
import secrets
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any

from benchmarks.downtime.limit import saved_bytes
from benchmarks.downtime.operations import add_operation
from benchmarks.downtime.spans import CACHE_SIZE, MEGABITS, SCRIPT, JobEvents, Round, Span, Training
from benchmarks.shaped_link import inside, store_behind_link
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from tests.support.kubernetes import images
from tests.support.kubernetes.cluster import NODES, running, until
from tests.support.kubernetes.deployment import host_folders, name_of, on_node
from tests.support.kubernetes.disruptions import dead
from tests.support.kubernetes.pods import APART, node_of
from tests.support.kubernetes.protected import ChartSite, LabelledTenant
from tests.support.lab.caches import AWS
from tests.support.s3 import servers

_LINK_ADDRESSES = ("10.93.0.200", "10.93.0.201")
"""The nodes route the range of services to the switch."""
_OPEN = "open-to-training"
"""The label of the nodes on which the job's pods may be placed."""
_SETTLING_SECONDS = 3
"""For the scheduler's back-off to end, so that it binds all pods together."""
_POD_SCRIPT = """
export RANK=$JOB_COMPLETION_INDEX MASTER_PORT=29500 GLOO_SOCKET_IFNAME=eth0 OMP_NUM_THREADS=1
[ $RANK != 0 ] || echo $POD_IP >/data/master
until [ -s /data/master ]; do sleep 0.05; done
read MASTER_ADDR </data/master; export MASTER_ADDR
exec {python} {script} {arguments} >>/data/$RANK.log 2>&1
"""
_SIGNALLED = r"Stop container \S*{id}\S* with signal"
_EXITED = r"received container exit event container_id:\S*{id}"
_STARTED = r"StartContainer for \S*{id}\S* returns successfully"


class PodWatch:
    """When each pod of a namespace was first seen as `created`, `bound`, `deleted` and `ended`."""

    def __init__(self, lines: Iterator[bytes]) -> None:
        self._instants: dict[str, dict[str, float]] = defaultdict(dict)
        threading.Thread(target=self._follow, args=[lines], daemon=True).start()

    def _follow(self, lines: Iterator[bytes]) -> None:
        for change in map(json.loads, lines):
            assert change["type"] != "ERROR", change
            pod = change["object"]
            stages = {
                "created": True,
                "bound": "nodeName" in pod["spec"],
                "deleted": "deletionTimestamp" in pod["metadata"],
                # The scheduler counts its node as free from then on.
                "ended": pod["status"]["phase"] in ("Failed", "Succeeded") or change["type"] == "DELETED",
            }
            for stage in filter(stages.get, stages):
                self._instants[name_of(pod)].setdefault(stage, time.time())

    def wait(self, stage: str, pods: Sequence[Any]) -> list[float]:
        """Return when each of these pods has reached the stage."""
        instants = [self._instants[name_of(pod)] for pod in pods]
        until(f"the pods are {stage}", lambda: all(stage in seen for seen in instants), 300)
        return [seen[stage] for seen in instants]

    def wait_for_new(self, after: float, count: int) -> list[Any]:
        """Wait until the job has so many pods that were created since an instant. They have only names."""

        def names() -> list[str]:
            new = (name for name, seen in list(self._instants.items()) if seen.get("created", 0) > after)
            return [name for name in new if name.startswith("llama-")]

        until("the Job has replaced its pods", lambda: len(names()) >= count, 300)
        return [{"metadata": {"name": name}} for name in names()]


@contextmanager
def _watching(team: LabelledTenant) -> Iterator[PodWatch]:
    cluster = team.cluster
    # Without a version, the watch fails if the server's cache is slow to catch up.
    path = f"/api/v1/namespaces/{team.name}/pods?watch=true&resourceVersion=0"
    command = [*cluster.enter, "kubectl", "get", "--raw", path]
    with subprocess.Popen(command, env=cluster.environment, stdout=subprocess.PIPE) as kubectl:
        assert kubectl.stdout
        try:
            yield PodWatch(iter(kubectl.stdout.readline, b""))
        finally:
            kubectl.kill()


class PodRound:
    """One job's way through the three spans."""

    def __init__(
        self,
        team: LabelledTenant,
        watch: PodWatch,
        repository: Repository,
        training: Training,
        is_protected: bool,
    ) -> None:
        self._repository = repository
        self._team = team
        self._cluster = team.cluster
        self._watch = watch
        self._training = training
        self._is_protected = is_protected
        self._events = JobEvents(lambda: "".join(log.read_text() for log in team.data.glob("*.log")))
        self._state_dirs = [team.cluster.folder / node / "var/lib/cw-snapshot" for node in NODES]

    def submit(self, store: str) -> None:
        ranks = self._training.ranks
        arguments = f"{self._training.name} {store}"
        script = _POD_SCRIPT.format(python=sys.executable, script=SCRIPT, arguments=arguments)
        template = self._team.template(ranks, script)
        volumes, mounts = host_folders(sorted({"/usr", sys.base_prefix, str(images.CHECKOUT)}))
        spec = template["spec"]
        del spec["securityContext"]  # this Python may lie in root's home
        spec |= {"affinity": APART, "nodeSelector": {_OPEN: "yes"}, "terminationGracePeriodSeconds": 120}
        spec["volumes"] += volumes
        (container,) = spec["containers"]
        del container["securityContext"]
        container["volumeMounts"] += mounts
        container["env"] += _variables(AWS)
        container["resources"] = {"limits": {"memory": "6Gi"}}
        if self._training.start_seconds:
            wait = {"name": "wait", "command": ["sleep", str(self._training.start_seconds)]}
            spec["initContainers"] = [{"image": container["image"], **wait}]
        self._open(NODES)
        self._team.submit("job", template, ranks)

    def run(self) -> Round:
        first = self._stepping()
        if self._is_protected:
            self._team.wait_for_adoption()
        notice = self._preempt(first)

        self._forget_master()
        size = 0
        if self._is_protected:  # as under Slurm, whose queue is long enough for that
            job = self._job()
            until("the save is durable", lambda: self._repository.list_snapshots(job))
            size = saved_bytes(self._repository, job)
        new = self._watch.wait_for_new(notice.ends_at - notice.seconds(), len(first))
        self._team.kubectl(
            "delete", "jobs", *(f"urgent-{node_of(pod)}" for pod in first), "--cascade=foreground"
        )
        time.sleep(_SETTLING_SECONDS)
        self._open([node for node in NODES if node != node_of(first[0])])
        restart = self._add_return(Span(max(self._watch.wait("bound", new))), new)

        self._open(NODES)
        return Round(notice, restart, self._lose_node(self._stepping()), size)

    def _open(self, nodes: Sequence[str]) -> None:
        self._cluster.kubectl("label", "--overwrite", "node", *nodes, f"{_OPEN}=yes")

    def _avoid_back_off(self, pods: Sequence[Any]) -> None:
        self._team.kubectl("patch", "pod", *map(name_of, pods), "-p", '{"metadata": {"finalizers": null}}')

    def _forget_master(self) -> None:
        """Keep the peer's new ranks from dialling the old rank 0. A restored job does not look."""
        if not self._is_protected:
            (self._team.data / "master").unlink()

    def _stepping(self) -> list[Any]:
        """Wait for a few steps, and return the pods by rank."""
        ranks = self._training.ranks
        self._events.wait(time.time(), "step", 3 * ranks)
        until("the pods are reported to run", lambda: len(self._team.pods("Running")) == ranks)
        return sorted(self._team.pods("Running"), key=name_of)

    def _preempt(self, pods: Sequence[Any]) -> Span:
        self._cluster.kubectl("label", "node", *NODES, f"{_OPEN}-")
        self._avoid_back_off(pods)
        self._cluster.apply(*(self._urgent_job(node_of(pod)) for pod in pods))
        span = Span(min(self._watch.wait("deleted", pods)))
        free_at = max(self._watch.wait("ended", pods))
        if self._is_protected:
            span.until(min(self._logged(_SIGNALLED, pods)), "signal", "scheduler")
            add_operation(span, "take", self._state_dirs)
        else:
            self._events.add_own_save(span, self._training)
        span.until(max(self._logged(_EXITED, pods)), "exit", "ours" if self._is_protected else "job")
        return span.until(free_at, "clean-up", "scheduler")

    def _urgent_job(self, node: str) -> Any:
        """A job of a higher priority, which can't share this node with the training."""
        template = self._team.template(script="exec sleep infinity")
        template["metadata"]["labels"] = {"cw-snapshot/protect": "false"}
        template["spec"] |= {
            "priorityClassName": "urgent",
            "affinity": APART,
            "nodeSelector": {"kubernetes.io/hostname": node},
            "terminationGracePeriodSeconds": 1,
        }
        metadata = {"name": f"urgent-{node}", "namespace": self._team.name}
        return {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": {"template": template}}

    def _lose_node(self, pods: Sequence[Any]) -> Span:
        lost, *survivors = pods
        if self._is_protected:
            on_node(self._cluster, node_of(lost), "take", self._job())
        self._forget_master()
        self._avoid_back_off(pods)
        died_at = time.time()
        span = Span(died_at)
        with dead(self._team, node_of(lost)) as prove:
            self._cluster.mark_unready(self._team.name, node_of(lost))
            prove()
            span.until(time.time(), "proof", "scheduler")
            replaced = [lost] if self._is_protected else pods
            if survivors and not self._is_protected:
                self._team.kubectl("delete", "pod", *map(name_of, survivors), "--now", "--wait=false")
            new = self._watch.wait_for_new(died_at, len(replaced))
            span.until(max(self._watch.wait("bound", new)), "replacement", "scheduler")
            self._add_return(span, new)
            self.end()  # so that the node's boot has the processors
        return span

    def _job(self) -> str:
        (record,) = self._team.records()
        return f"{self._team.name}.{record['run']['name']}"

    def _add_return(self, span: Span, new: Sequence[Any]) -> Span:
        if not self._is_protected:
            return self._events.add_own_start(span, self._training, min(self._watch.wait("bound", new)))
        begun = span.ends_at
        self._events.wait(begun, "step")
        names = set(map(name_of, new))
        started = [pod for pod in self._stepping() if name_of(pod) in names]
        span.until(begun + self._training.start_seconds, "script", "job")
        span.until(max(self._logged(_STARTED, started)), "launch", "scheduler")
        return self._events.add_resumed_step(add_operation(span, "restore", self._state_dirs), begun)

    def _logged(self, pattern: str, pods: Sequence[Any]) -> list[float]:
        """Return when containerd has first logged this of each pod's container."""
        instants = []
        for pod in pods:
            container = pod["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")
            log = (self._cluster.folder / node_of(pod) / "containerd.log").read_text()
            line = re.search(rf'(?m)^time="([^"]+)".*{pattern.format(id=container)}', log)
            assert line, f"containerd has not logged `{pattern}` of {name_of(pod)}"
            instants.append(datetime.fromisoformat(line[1]).timestamp())
        return instants

    def end(self) -> None:
        self._team.kubectl("delete", "jobs,pods", "--all", "--now", "--wait=false")


class PodRounds:
    def __init__(self, site: ChartSite, server: servers.Server, repository: Repository) -> None:
        self._repository = repository
        self._site = site
        self._server = server

    def run_round(self, training: Training, *, is_protected: bool) -> Round:
        team = LabelledTenant(self._site, f"team-{secrets.token_hex(2)}")
        team.allow_any_pod()
        if not is_protected:
            team.cluster.kubectl("label", "namespace", team.name, "cw-snapshot/protect-")
        with _watching(team) as watch:
            job = PodRound(team, watch, self._repository, training, is_protected)
            try:
                job.submit("" if is_protected else f"{self._server.endpoint} {servers.BUCKET} {team.name}")
                return job.run()
            except BaseException:
                logs = ("logs", "--all-containers", "--prefix", "--ignore-errors", "--tail=40", "-l")
                print(team.cluster.run(*logs, "team", "-n", team.name).stdout, team.kubectl("get", "events"))
                print(team.cluster.run(*logs, "app.kubernetes.io/name", "-n", "cw-snapshot").stdout)
                raise


def _variables(values: dict[str, str]) -> list[dict[str, str]]:
    return [{"name": name, "value": value} for name, value in values.items()]


@contextmanager
def cluster(cache_size: str = CACHE_SIZE) -> Iterator[PodRounds]:
    with tempfile.TemporaryDirectory(prefix="cw-downtime-") as name:
        folder = Path(name)
        images.build(folder / "images")
        with running(folder, admission_policies=True) as kubernetes:
            switch = Path("/proc", (folder / "pid").read_text(), "ns/net")
            with inside(switch), store_behind_link(switch, _LINK_ADDRESSES, MEGABITS) as server:
                Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
                site = ChartSite(kubernetes)
                url = server.url("site")
                repository = Repository.init(open_backend(url), large=True)
                settings = {
                    "CW_SNAPSHOT_REPOSITORY": url,
                    "CW_SNAPSHOT_MAX_PAUSE": "60s",
                    "CW_SNAPSHOT_CACHE_SIZE": cache_size,
                }
                site.install(settings=settings, extraEnv=_variables(AWS))
                kubernetes.kubectl("create", "priorityclass", "urgent", "--value=9")
                yield PodRounds(site, server, repository)
