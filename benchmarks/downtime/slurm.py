"""The rounds on a Slurm of three nodes. Slurm's instants are those of its logs."""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

from benchmarks.downtime.limit import saved_bytes
from benchmarks.downtime.operations import add_operation
from benchmarks.downtime.spans import CACHE_SIZE, MEGABITS, SCRIPT, JobEvents, Round, Span, Training
from benchmarks.shaped_link import inside, store_behind_link
from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.lab import namespaces
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from tests.support.lab.caches import AWS
from tests.support.lab.slurm_site import SlurmSite, slurm_site
from tests.support.s3 import servers

_LINK_ADDRESSES = ("10.0.9.1", "10.0.9.2")
_BATCH_SCRIPT = """
echo "event 0 script $EPOCHREALTIME 0"
export WORLD_SIZE=$SLURM_NTASKS MASTER_ADDR=$SLURMD_NODENAME MASTER_PORT=29500 GLOO_SOCKET_IFNAME=eth0
export {variables}
sleep {start_seconds}
srun sh -c 'RANK=$SLURM_PROCID exec {python} interrupted.py {arguments}'
"""


class SlurmRounds:
    def __init__(self, site: SlurmSite, server: servers.Server, repository: Repository) -> None:
        self._site = site
        self._server = server
        self._repository = repository
        self._state_dirs = [site.site.path(node, "/var/lib/cw-snapshot") for node in site.nodes]

    def run_round(self, training: Training, *, is_protected: bool) -> Round:
        site = self._site
        site.reset()
        site.plug(is_protected)
        shutil.copy(SCRIPT, site.home)
        store = "" if is_protected else f"{self._server.endpoint} {servers.BUCKET} {site.home.name}"
        script = _BATCH_SCRIPT.format(
            variables=" ".join(f"{name}='{value}'" for name, value in AWS.items()),
            python=site.python,
            start_seconds=training.start_seconds,
            arguments=f"{training.name} {store}",
        )
        job = site.submit(script, f"--nodes={training.ranks}", "--ntasks-per-node=1", "--mem=6G")
        events = JobEvents(lambda: site.whole_output(job))
        events.wait(0, "step", 3 * training.ranks)
        step = site.wait_adopted(f"{job}.0") if is_protected else ""

        notice = Span(time.time())
        urgent = site.preempt(self._first_node(job))
        self._add_leaving(notice, job, urgent, training, events, is_protected)
        if is_protected:  # Slurm keeps a requeued job waiting for two minutes, which are enough for that
            site.wait("the save is durable", lambda: self._repository.list_snapshots(step))
        site.restart(job)
        restart = Span(self._allocated_at(job, notice.ends_at))
        self._add_return(restart, job, training, events, is_protected)
        site.end_preemption(urgent)

        events.wait(time.time(), "step", 3 * training.ranks)
        if is_protected:
            site.take(f"{job}.0")
        dead_node = self._first_node(job)
        death = Span(time.time())
        site.lab.isolate(dead_node)  # or its kernel would refuse our calls at once
        site.lose(dead_node)
        site.slurm.wait_state(job, "PENDING")
        death.until(time.time(), "requeue", "scheduler")
        site.restart(job)
        death.ends_at = self._allocated_at(job, death.ends_at)
        self._add_return(death, job, training, events, is_protected)
        site.lab.rejoin(dead_node)
        site.slurm.clear_spool(dead_node)
        return Round(notice, restart, death, saved_bytes(self._repository, step) if is_protected else 0)

    def _first_node(self, job: str) -> str:
        return node_lists.parse(self._site.slurm.facts(job)["NodeList"])[0]

    def _logged(self, logs: str, text: str, after: float, count: int = 1) -> float:
        """Wait for the `count`th line with this text since an instant, and return its time."""

        def instants() -> list[float]:
            lines = "".join(path.read_text() for path in self._site.slurm.folder.glob(logs))
            stamps = re.findall(rf"(?m)^\[([^]]+)\].*{text}", lines)
            seconds = sorted(datetime.fromisoformat(stamp).timestamp() for stamp in stamps)
            return [instant for instant in seconds if instant > after][count - 1 :]

        first: float = self._site.wait(f"Slurm logs {text}", instants)[0]
        return first

    def _allocated_at(self, job: str, after: float) -> float:
        return self._logged("slurmctld.log", rf"(?:Allocate|Started) JobId={job} ", after)

    def _add_leaving(
        self, span: Span, job: str, urgent: str, training: Training, events: JobEvents, is_protected: bool
    ) -> None:
        begun = span.ends_at
        free_at = self._allocated_at(urgent, begun)
        if is_protected:
            span.until(
                self._logged("slurmd-*.log", rf"STEP {job}\.0 .*CANCELLED", begun), "signal", "scheduler"
            )
            add_operation(span, "take", self._state_dirs)
            span.until(self._logged("slurmctld.log", f"JobId={job} done", span.ends_at), "requeue", "ours")
        else:
            events.add_own_save(span, training)
        span.until(free_at, "clean-up", "scheduler")

    def _add_return(
        self, span: Span, job: str, training: Training, events: JobEvents, is_protected: bool
    ) -> None:
        if not is_protected:
            events.add_own_start(span, training, span.ends_at)
            return
        begun = span.ends_at
        events.wait(begun, "step")
        span.until(self._logged("slurmd-*.log", f"Launching batch job {job} ", begun), "prolog", "scheduler")
        span.until(events.wait(begun, "script").at, "script's start", "ours")
        span.until(span.ends_at + training.start_seconds, "script", "job")
        tasks_at = self._logged("slurmd-*.log", rf"launch task StepId={job}\.0 ", begun, training.ranks)
        add_operation(span.until(tasks_at, "srun", "scheduler"), "restore", self._state_dirs)
        events.add_resumed_step(span, begun)


@contextmanager
def cluster(cache_size: str = CACHE_SIZE) -> Iterator[SlurmRounds]:
    # With its step manager, Slurm kills a job that returns to a node within 70 s.
    with slurm_site(3, step_manager=False, CW_SNAPSHOT_CACHE_SIZE=cache_size, **AWS) as site:
        plan = site.lab.plan
        switch = Path("/run/netns", plan.switch)
        router = plan.etcd_addresses["etcd1"]  # the site has its etcd elsewhere
        with inside(switch):
            namespaces.ip("address", "add", str(router), "dev", "br-mgmt")
            Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        route = f"route add {_LINK_ADDRESSES[0]} via {router.ip}"
        namespaces.batch([route])  # it goes when the lab's interface does
        for node in plan.members:
            namespaces.batch([route], namespace=node.namespace)
        with store_behind_link(switch, _LINK_ADDRESSES, MEGABITS) as server:
            site.repository = server.url("site")
            repository = Repository.init(open_backend(site.repository), large=True)
            try:
                yield SlurmRounds(site, server, repository)
            except BaseException:
                site.print_logs()
                raise
