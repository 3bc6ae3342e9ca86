"""The handle of a job that runs on this machine."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.operations.jobs.handle import LOCAL_NODE, JobExit, JobHandle, JobReport
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.jobs import termination
from cw_snapshot.coordinator.records.jobs.local import JobState, to_json
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError, ExitCode, UsageError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.diagnostics.links.straggler_rules import Straggler
    from cw_snapshot.coordinator.node.jobs.logs import ReadLog
    from cw_snapshot.coordinator.node.jobs.start import StartRequest
    from cw_snapshot.coordinator.node.monitoring.plugin_replies import ProcessNetStats
    from cw_snapshot.coordinator.operations.jobs.handle import StartedJobJson


class LocalJobHandle(JobHandle):
    """A job of this machine. Methods import what only they need, so that `stop` and `wait` start quickly."""

    @property
    def target_nodes(self) -> None:
        return None

    def current_nodes(self) -> None:
        self.environment.store.find(self.id)  # raises if there is no such job

    def refuse_if_running(self, assume_dead: Sequence[str] = ()) -> None:
        self.environment.store.refuse_if_running(self.id)

    def refuse_if_id_in_use(self, assume_dead: Sequence[str] = ()) -> None:
        env = self.environment
        try:
            cluster_job = env.store.cluster.find(self.id)
            if cluster_job is None:
                return
        except ClusterStoreUnreachableError as error:
            # A job of one machine needs no store, and the nodes know what runs on them.
            log_dropped(error)
            cluster_job = None
        if env.settings.cluster is not None:
            from cw_snapshot.coordinator.cluster import jobs

            jobs.refuse_second_start(env.store.cluster, self.id, cluster_job, env.load_cluster(), assume_dead)
        elif cluster_job and not cluster_job.stopped:
            nodes = nodes_text(cluster_job.nodes)
            env.log(
                f"note: {self.id} was a job on {nodes} too; without a cluster file, "
                "those nodes can't be asked"
            )

    def clean_up_after_requeue(self) -> None:
        """Do nothing: a local job ends with its allocation."""

    def start(
        self, request: StartRequest, interface: str | None = None, assume_dead: Sequence[str] = ()
    ) -> JobReport:
        from cw_snapshot.coordinator.node.jobs.start import caller_environment, start_job
        from cw_snapshot.coordinator.node.jobs.watcher_start import start_watcher

        store = self.environment.store
        settings = self.environment.settings
        variables = caller_environment()
        if request.gpu:
            from cw_snapshot.coordinator.node.gpu.stored_verdicts import THIS_NODE, holding_here

            request = self._with_gpu_choice(request, {THIS_NODE: holding_here(settings)})
        with audit.action(settings, "run", job=self.id):
            record = start_job(store, request, variables)
        start_watcher(store, record, settings, variables, gpu=request.gpu)
        document = {
            "job": record.id,
            "incarnation": record.incarnation,
            "pid": record.init,
            "log": record.log,
        }
        document["start_findings"] = record.start_findings
        return JobReport(document, f"job {record.id} runs, pid {record.init}, log {record.log}")

    def describe(self) -> StartedJobJson:
        record = self.environment.store.find(self.id).record
        return {
            "incarnation": record.incarnation,
            "command": record.command,
            "log": record.log,
            "start_findings": record.start_findings,
        }

    def runs(self) -> bool:
        return self.environment.store.find(self.id).runs

    def stop(self, grace: timedelta, assume_dead: Sequence[str] = ()) -> JobReport:
        if assume_dead:
            raise UsageError(what=f"--assume-dead applies to nodes of a cluster; {self.id} runs on none")
        view = termination.stop(self.environment.store, self.id, grace)
        if view.record.standby:
            from cw_snapshot.coordinator.cluster.caches.snapshots import CachedSnapshots

            CachedSnapshots(self.environment.settings, self.id).job_stopped()
        return JobReport(to_json(view), f"{self.id} {view.describe()}")

    def terminate(self) -> None:
        audited = audit.action(self.environment.settings, "stop", job=self.id)
        with dropping(CwError, ProcessLookupError), audited:  # it has just ended
            os.kill(self.environment.store.running(self.id).init, signal.SIGTERM)

    def wait(self) -> JobExit:
        view = termination.wait(self.environment.store, self.id)
        status = view.exit_code or 0
        if view.state is JobState.LOST:
            status = int(ExitCode.INTERNAL)
        text = f"{self.id} {view.describe()}"
        return JobExit(
            to_json(view), text, status, view.record.started, maybe_killed=view.signal == signal.SIGKILL
        )

    @contextmanager
    def log_readers(self, nodes: Sequence[str] = ()) -> Iterator[dict[str, ReadLog]]:
        from cw_snapshot.coordinator.node.jobs.logs import read_log

        if nodes:
            raise UsageError(what=f"{self.id} is not a job on several nodes; omit --node")
        self.environment.store.find(self.id)  # raises if there is no such job
        yield {"": partial(read_log, self.environment.store, self.id)}

    def link_counters(self) -> tuple[dict[str, list[ProcessNetStats]], list[str]]:
        from cw_snapshot.coordinator.node.monitoring import nic_usage

        return {LOCAL_NODE: nic_usage.of_processes(self._root_pid())}, []

    def straggler(self, seconds: float) -> Straggler:
        from cw_snapshot.coordinator.diagnostics.links.stragglers import straggler_of
        from cw_snapshot.coordinator.node.monitoring import wait_times

        return straggler_of([(LOCAL_NODE, wait_times.of_processes(self._root_pid(), seconds))])

    def _root_pid(self) -> int:
        return self.environment.store.running(self.id).root_pid
