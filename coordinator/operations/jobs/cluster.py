"""Starting, stopping and inspecting a job that runs on the nodes of a cluster. Importing this module loads
gRPC, which is slow.

`JobHandle` in handle.py describes the methods that have no docstring here. The job's record is in the cluster
store if the records are `shared`, and otherwise in this machine's state directory.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import cache, cached_property, partial
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.cluster import gpu_nodes, jobs, mirrors, wait
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_all
from cw_snapshot.coordinator.cluster.fencing import doubt_about_copy, fence_nodes
from cw_snapshot.coordinator.cluster.interrupted_migration import MigrationUndecidedError, current_record
from cw_snapshot.coordinator.cluster.lifecycle import start, stop
from cw_snapshot.coordinator.cluster.versions import refuse_other_versions
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.jobs.start import StartRequest, caller_environment
from cw_snapshot.coordinator.operations.jobs.handle import JobEnvironment, JobExit, JobHandle, JobReport
from cw_snapshot.coordinator.operations.jobs.local import LocalJobHandle
from cw_snapshot.coordinator.operations.placement import participant_names
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.port_probe import ProbeResult
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.errors import NodesMayRunJobError
from cw_snapshot.coordinator.records.jobs.local import JobNotFoundError
from cw_snapshot.coordinator.records.operation_records import operations_dir, running_restore
from cw_snapshot.coordinator.records.operations.abort import (
    abort,
    abort_remote_takes_and_migrations,
    abort_takes_and_migrations,
)
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines
from cw_snapshot.errors import CwError, ExitCode, UsageError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.diagnostics.links.straggler_rules import Straggler
    from cw_snapshot.coordinator.node.jobs.logs import LogBlock, ReadLog
    from cw_snapshot.coordinator.node.monitoring.plugin_replies import ProcessNetStats
    from cw_snapshot.coordinator.operations.jobs.handle import StartedJobJson


class StopUnrecordedError(CwError):
    """Job {job} has ended on {nodes}, but the cluster store has not recorded that.

    Fix: when the cluster store is back, repeat `cw-snapshot stop {job}`. Until then a policy may recover the
    job.
    """

    code = "stop-unrecorded"
    exit_code = ExitCode.UNREACHABLE


class ClusterJobHandle(JobHandle):
    """A job with one tree on each of several nodes, reached through their agents.

    :param target_nodes: where to start or restore the job.
    """

    def __init__(self, job: str, environment: JobEnvironment, target_nodes: Sequence[str] = ()) -> None:
        super().__init__(job, environment)
        self._target_nodes = list(target_nodes)
        self._records: ClusterJobStore = environment.store.cluster

    @cached_property
    def _cluster(self) -> Cluster:
        return self.environment.load_cluster()

    @cached_property
    def _running_check(self) -> jobs.RunningCheck:
        return jobs.RunningCheck(self._records, self._record(), self._cluster)

    def _record(self) -> ClusterJob:
        record = self._records.find(self.id)
        if record is None:
            raise JobNotFoundError(job=self.id)
        return record

    @property
    def target_nodes(self) -> list[str]:
        return self._target_nodes

    def current_nodes(self) -> list[str]:
        return self._record().nodes

    def refuse_if_running(self, assume_dead: Sequence[str] = ()) -> None:
        record = self._records.find(self.id)
        jobs.refuse_second_start(self._records, self.id, record, self._cluster, assume_dead)

    def refuse_if_id_in_use(self, assume_dead: Sequence[str] = ()) -> None:
        self.environment.store.refuse_if_running(self.id)

    def clean_up_after_requeue(self) -> None:
        self._wait_for_slow_nodes()
        # A policy's take would hold the job's lock, and so refuse the restore that follows.
        settings = self.environment.settings
        patience = deadlines.HURRIED_ABORT
        aborted_here = abort_takes_and_migrations(settings.state_dir, self.id, patience)
        aborted_elsewhere = abort_remote_takes_and_migrations(settings, self.id, patience)
        for name in [*aborted_here, *aborted_elsewhere]:
            self.environment.log(f"aborted {name}, because the job was requeued")
        ended_trees = dict(stop.end(self.id, [], self._cluster, deadlines.STOP_GRACE))
        if ended_trees:
            self.environment.log(
                f"{self.id} still ran on {nodes_text(ended_trees)} from before the job was requeued; "
                "those processes were ended"
            )

    def _wait_for_slow_nodes(self) -> None:
        """Wait until the agents that accept connections but are too slow to answer do answer. Their nodes are
        alive, so the job's trees may still run there although the scheduler has requeued it.
        """
        deadline = runtime.monotonic() + deadlines.SLOW_NODE.total_seconds()
        last_message = ""
        while True:
            _, slow_nodes = jobs.describe_nodes_patiently(self.id, self._cluster)
            if not slow_nodes:
                return
            evidence = [f"{node}: {ProbeResult.LISTENS.value}" for node in slow_nodes]
            if runtime.monotonic() > deadline:
                raise NodesMayRunJobError(job=self.id, evidence=evidence)
            message = f"waiting, since {self.id} may still run on {'; '.join(merge_lines(evidence))}"
            if message != last_message:
                last_message = message
                self.environment.log(message)

    def start(
        self, request: StartRequest, interface: str | None = None, assume_dead: Sequence[str] = ()
    ) -> JobReport:
        cluster = self._cluster
        nodes = self._target_nodes
        if request.gpu:
            request = self._with_gpu_choice(request, gpu_nodes.verdicts_of(cluster, nodes))
        with audit.action(self.environment.settings, "run", job=self.id, nodes=nodes):
            job = start.start(
                cluster,
                self._records,
                request,
                nodes,
                caller_environment(),
                interface,
                assume_dead,
                self.environment.settings,
            )
        document = {"job": job.id, "incarnation": job.incarnation, "nodes": job.nodes}
        document["start_findings"] = job.start_findings
        return JobReport(document, f"{job.id} runs on {nodes_text(job.nodes)}")

    def describe(self) -> StartedJobJson:
        job = self._record()
        return {
            "incarnation": job.incarnation,
            "command": job.command,
            "nodes": job.nodes,
            "start_findings": job.start_findings,
        }

    def runs(self) -> bool:
        return self._running_check()

    def stop(self, grace: timedelta, assume_dead: Sequence[str] = ()) -> JobReport:
        """Stop the job on all its nodes, with SIGKILL after `grace`. This also works for a job that another
        machine has started, and of which we have no record.

        :raises StopUnrecordedError: the trees have ended, but the store is away.
        :raises VersionDiffersError: some of its nodes would refuse, so it is stopped on none.
        """
        from cw_snapshot.coordinator.cluster.caches.snapshots import CachedSnapshots

        self._refuse_other_versions()

        # Record the stop before the kill, so that no recovery brings the job back. If the store is away, the
        # trees are ended all the same.
        record = None
        epoch = 0
        outage = None
        try:
            record = self._records.find(self.id)
            if record is not None:
                if self._records.shared:
                    with dropping(MigrationUndecidedError):
                        record = current_record(self._records, record, self._cluster)
                epoch = self._fence(record)
                record = self._records.mark_stop_requested(record)
        except ClusterStoreUnreachableError as error:
            outage = error

        # Later commands trust a record that says `stopped`. So all nodes that may run the job must answer,
        # including the destinations of a migration whose outcome is not known.
        required_nodes = partial(jobs.nodes_that_may_run, self._records, record)
        recorded_nodes = record.nodes if record else []
        ended_trees = stop.end(
            self.id, recorded_nodes, self._cluster, grace, assume_dead, epoch, required_nodes
        )
        if record is not None:
            # Free the copies of the ranks' state that the nodes keep for a job with `--mirror`.
            mirrors.close(record, {*recorded_nodes} - {*assume_dead}, self._cluster, for_good=True)
        if record is not None and not outage:
            try:
                self._records.mark_stopped(record)
            except ClusterStoreUnreachableError as error:
                outage = error

        if outage:
            ended_on = nodes_text(dict.fromkeys(node for node, _ in ended_trees))
            if not ended_on:
                raise outage
            raise StopUnrecordedError(job=self.id, nodes=ended_on, evidence=[outage.message])
        if record is None and not ended_trees:
            # The cluster does not know the id, so it can only be a job of this machine.
            return LocalJobHandle(self.id, self.environment).stop(grace, assume_dead)
        CachedSnapshots(self.environment.settings, self.id).job_stopped()
        nodes = [node for node, _ in ended_trees]
        document = {"job": self.id, "nodes": nodes, "exit_codes": [tree.exit_code for _, tree in ended_trees]}
        where = nodes_text(dict.fromkeys(nodes)) or "nodes that are assumed dead"
        return JobReport(document, f"{self.id} has ended on {where}")

    def _refuse_other_versions(self) -> None:
        """Raise if the job has a node of another version. Without a record, any node may be one of its."""
        recorded_nodes: Sequence[str] = ()
        with dropping(ClusterStoreUnreachableError):
            recorded_nodes = jobs.nodes_that_may_run(self._records, self._records.find(self.id))
        cluster = self._cluster.only(recorded_nodes) if recorded_nodes else self._cluster
        answers = jobs.describe_nodes(self.id, cluster, ())
        refuse_other_versions(
            {node: answer for node, answer in answers.items() if recorded_nodes or jobs.running_trees(answer)}
        )

    def _fence(self, record: ClusterJob) -> int:
        """Make the nodes reject commands that have lost their hold on the job, and return our epoch.

        An epoch is a number that grows with each new holder, and nodes refuse orders with a lower one.
        Return 0 if another command holds the job: that must not keep the job from being stopped.
        """
        if self._records.locks_expire:
            with dropping(BusyError), self._records.lock(self.id):
                if self._records.find(self.id) == record:
                    limit = jobs.OPTIONAL_NODE_TIMEOUT
                    return fence_nodes(self._records, self.id, self._cluster, record.may_run_on, limit)
        return 0

    def terminate(self) -> None:
        """Stop the job on all its nodes because the scheduler has sent SIGTERM. A running recovery is aborted
        first: otherwise the agents would keep the job after its allocation has ended.
        """
        state_dir = self.environment.settings.state_dir
        self._records.mark_stop_requested(self._record())
        restore_id = running_restore(state_dir, self.id)
        if restore_id:
            with dropping(CwError):  # it has just ended
                abort(operations_dir(state_dir) / restore_id)
            # The first mark may have gone to the record that the restore was about to replace.
            self._records.mark_stop_requested(self._record())
        stop.end(self.id, self._record().nodes, self._cluster, deadlines.STOP_GRACE)

    def wait(self) -> JobExit:
        env = self.environment
        job_end = wait.wait(self._records, self._record(), self._cluster, env.log)
        text = f"{self.id} has ended on all its nodes"
        return JobExit(
            job_end.to_json(),
            text,
            job_end.exit_code,
            job_end.job.started,
            maybe_killed=job_end.exit_code != 0,
        )

    @contextmanager
    def log_readers(self, nodes: Sequence[str] = ()) -> Iterator[dict[str, ReadLog]]:
        job = self._record()
        if self._records.outage(self.id):
            # The record is then a local copy, which the nodes must confirm.
            job = current_record(self._records, job, self._cluster)
            trees = jobs.tree_states(job, self._cluster)
            doubt = doubt_about_copy(self._records, job, trees, self._cluster)
            if doubt:
                raise doubt
        unknown_nodes = sorted(set(nodes) - set(job.nodes))
        if unknown_nodes:
            raise UsageError(
                what=f"job {job.id} runs on {nodes_text(job.nodes)}, not on {nodes_text(unknown_nodes)}"
            )
        names = participant_names(job.nodes)
        cluster = self._cluster
        wanted_trees = [tree for tree, node in enumerate(job.nodes) if not nodes or node in nodes]
        with ExitStack() as stack:
            client_of = cache(lambda node: stack.enter_context(cluster.connect([node]))[node])

            # A tree may migrate while its log is followed, so its node is looked up again.
            def nodes_now() -> list[str]:
                latest_record = current_record(self._records, job, cluster)
                if latest_record.incarnation == job.incarnation:
                    return latest_record.nodes
                return job.nodes

            tree_nodes = nodes_now()

            def read(tree: int, offset: int, tail: int | None) -> LogBlock:
                nonlocal tree_nodes
                if not self._records.is_remote:  # a store is not asked for each block of each tree
                    tree_nodes = nodes_now()
                node = tree_nodes[tree]
                block: LogBlock = client_of(node).log(job.id, tree, offset, tail)
                if not block.ended:
                    return block
                tree_nodes = nodes_now()  # the tree has ended on this node, but may run on another
                has_migrated = tree_nodes[tree] != node
                return replace(block, ended=not has_migrated)

            yield {names[tree]: partial(read, tree) for tree in wanted_trees}

    def link_counters(self) -> tuple[dict[str, list[ProcessNetStats]], list[str]]:
        nodes = self.current_nodes()
        with self._cluster.connect(nodes) as clients:
            answers = ask_all(
                {tree: clients[node].links_call(self.id, tree) for tree, node in enumerate(nodes)}
            )
        processes: dict[str, list[ProcessNetStats]] = {}
        errors = []
        for tree, answer in answers.items():
            if isinstance(answer, CwError):
                errors.append(answer)
            else:
                processes.setdefault(nodes[tree], []).extend(answer)
        if len(errors) == len(nodes):
            raise errors[0]
        return processes, [error.message for error in errors]

    def straggler(self, seconds: float) -> Straggler:
        from cw_snapshot.coordinator.diagnostics.links.stragglers import recent_straggler

        return recent_straggler(self._record(), self._cluster, seconds)
