"""The agent: a root daemon that acts for the coordinator on one node.

It answers short calls itself, and starts a worker process for each take, restore or migration.

In names that come from the protocol, a `move` is a migration. A *plan* is a dry run (`--plan`).
"""

from __future__ import annotations

import json
import logging
import os
import re
import signal
import socket
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from contextvars import ContextVar
from dataclasses import asdict
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc

from cw_snapshot._certificates import COORDINATOR
from cw_snapshot._system.build import this_build
from cw_snapshot._system.launcher import python_module
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import caller_context, runtime
from cw_snapshot.coordinator.host.caller_context import RequesterJson
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.logs.operation_id import set_thread_operation
from cw_snapshot.coordinator.host.resource_limits import callers_limits
from cw_snapshot.coordinator.node import programs, topics
from cw_snapshot.coordinator.node.jobs.inventory import running_jobs
from cw_snapshot.coordinator.node.jobs.logs import read_log
from cw_snapshot.coordinator.node.jobs.stale_redirects import RedirectTables
from cw_snapshot.coordinator.node.jobs.start import StartRequest, TreePosition, start_tree
from cw_snapshot.coordinator.node.jobs.watcher_start import start_watcher
from cw_snapshot.coordinator.node.lease_witness import witness_of
from cw_snapshot.coordinator.node.leftover_helpers import AGENT_VERSION
from cw_snapshot.coordinator.node.mirror.folders import memory_folder
from cw_snapshot.coordinator.node.monitoring import nic_maintenance, nic_usage
from cw_snapshot.coordinator.node.phases.migration.watchdog import MigrationWatchdog
from cw_snapshot.coordinator.node.prefetch.answers import remove_leftovers
from cw_snapshot.coordinator.node.quotas.calls import CallLimiter
from cw_snapshot.coordinator.node.quotas.running_jobs import check_job_limit
from cw_snapshot.coordinator.node.serving.datagrams import DatagramServer
from cw_snapshot.coordinator.node.serving.epoch_gate import EpochGate, OldEpochError
from cw_snapshot.coordinator.node.serving.worker_stream import WorkerDiedError, WorkerStream, drain
from cw_snapshot.coordinator.node.spawner import WorkerLauncher
from cw_snapshot.coordinator.node.wire_checks import check_begin, check_folder
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages.probes import ALWAYS_ON_FILE
from cw_snapshot.coordinator.protocol.migration_outcome import MigrationOutcome
from cw_snapshot.coordinator.protocol.relay import forwarder
from cw_snapshot.coordinator.protocol.relay.relay_pb2 import FromRelay, ToRelay
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import remote_errors, service
from cw_snapshot.coordinator.protocol.wire.frames import FramedSocket
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.directory import NotPermittedError
from cw_snapshot.coordinator.records.jobs import running_findings
from cw_snapshot.coordinator.records.jobs.local import (
    JobNotFoundError,
    JobState,
    JobStore,
    JobView,
    tree_stores,
)
from cw_snapshot.coordinator.records.jobs.rollback_marks import mark_job_stopped
from cw_snapshot.coordinator.records.jobs.standbys import StandbyRegistry, pid_of
from cw_snapshot.coordinator.records.jobs.termination import stop
from cw_snapshot.coordinator.records.jobs.user_view import user_tree_store
from cw_snapshot.coordinator.records.owners import of_uid
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.gpu.environment import WANTS_LIBRARIES
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.network import netns
from cw_snapshot.snapshot.process.attributes.inherited import InheritedSettings
from cw_snapshot.storage.backends.urls import backend_modules

_log = logging.getLogger(__name__)
_WORKER = python_module("cw_snapshot.coordinator.node.worker")
_INHERITED_SETTINGS = re.compile(
    "SNAPSHOT_(AUDIT_|IGNORE_CPU_FLAGS|LOG_LEVEL|STRICT_START|TRUSTED_OWNERS|UPLOADS)"
)
"""Matches the environment variables of the settings that an agent passes on to its workers."""
_FIRST_SPAWNER = timedelta(seconds=5)
"""How long a new agent waits before it starts the process that forks its workers. A lab starts many agents
together, and may never use some.
"""
_SPAWNER_CHECK = timedelta(seconds=30)
"""How often an idle agent checks that process. A check reads the status of about 700 files."""
CALLER: ContextVar[RequesterJson] = ContextVar("caller")
"""Who made the gRPC call that this thread is answering: the client's address, and the user for whom
it acts.
"""
_WATCH_INTERVAL = timedelta(seconds=0.25)
"""How often an agent looks at the record of a tree that a policy runner watches."""
_USERS_GRACE = timedelta(minutes=1)
_USERS_TAIL_BYTES = 64 << 20
"""Limits for users other than root: the longest wait of `stop` before SIGKILL, and the most bytes that `logs
--tail` searches. Their calls must not occupy an agent's thread for long.
"""
_STATES = {
    JobState.RUNNING: wire.JobFacts.RUNNING,
    JobState.ENDED: wire.JobFacts.ENDED,
    JobState.LOST: wire.JobFacts.LOST,
    JobState.ELSEWHERE: wire.JobFacts.RUNNING,  # of an agent's own earlier container, for example
}


class NotCoordinatorError(CwError):
    """The caller's certificate has the name {name!r}, but agents accept commands only from the name
    {wanted!r}.

    Fix: use the coordinator's certificate.
    """

    code = "not-coordinator"
    exit_code = ExitCode.NOT_PERMITTED


class Agent:
    """A node's agent: it implements the gRPC methods of `agent.proto`, which coordinators call.

    :param node: its name in the cluster.
    """

    def __init__(self, node: str, settings: Settings) -> None:
        self._node = node
        self._build = this_build()  # now, since an upgrade replaces the files of a running agent
        self._settings = settings
        self._gate = EpochGate(settings.state_dir)
        environment = {**os.environ, "CW_SNAPSHOT_STATE_DIR": str(settings.state_dir)}
        environment[AGENT_VERSION] = self._build.version
        environment |= {
            name: value
            for name, value in settings.to_environment().items()
            if _INHERITED_SETTINGS.search(name)
        }
        self.workers = WorkerLauncher(_WORKER, node, environment)
        programs.start_with(self.workers)
        self.calls = CallLimiter()
        self._under_way: list[wire.Begin] = []
        """The coordinator's first message (`Begin`) of each operation that is running on this node."""
        self._standbys = StandbyRegistry(settings.state_dir)
        self._host = ""
        self._redirects = RedirectTables(settings.state_dir, self._has_operation)
        self._datagrams = DatagramServer(settings.state_dir, witness_of(node, settings.state_dir).renew)
        self.moves = MigrationWatchdog(settings.state_dir)

    @property
    def node(self) -> str:
        return self._node

    def start_services(self, address: str) -> None:
        """Start the services that share the agent's HOST:PORT: migration outcomes and leases over UDP, and
        the cache.
        """
        self.moves.start()
        self._datagrams.start(address)
        self._redirects.sweeper.start()
        nic_maintenance.keep_copying(self._settings.state_dir)
        if (self._settings.state_dir / ALWAYS_ON_FILE).exists():
            from cw_snapshot.coordinator.node.probing.answers import resume_always_on

            resume_always_on(self._settings)
        if memory_folder(self._settings.state_dir):
            from cw_snapshot.coordinator.node.mirror.answers import keep_tending

            keep_tending(self._settings.state_dir)
        host, _, port = address.rpartition(":")
        self._host = host.strip("[]")
        self._redirects.agent_port = int(port)
        self._redirects.exempt_agent_port()
        remove_leftovers(self._node, self._settings)
        if self._settings.cache_size:
            from cw_snapshot.coordinator.node import cache_service

            cache_service.start(self._node, self._settings, address)

    def keep_workers_ready(self) -> None:
        """Keep the process that forks workers running, with the imports that the repository needs."""
        needs = backend_modules(self._settings.repository)
        self.workers.keep_ready(
            needs, lambda: bool(self._under_way), after=_FIRST_SPAWNER, every=_SPAWNER_CHECK
        )

    def authenticate(self, call: str, context: grpc.ServicerContext) -> RequesterJson:
        """Check the caller's certificate. Return who calls, from where, and for whom.

        :raises NotCoordinatorError: the certificate is not a coordinator's.
        """
        set_thread_operation("")  # this thread has answered other calls before
        caller: RequesterJson = {"via": "agent", "address": context.peer()}
        try:
            _check_caller(context)
        except NotCoordinatorError as error:
            audit.denied(self._settings, call, error, who=caller)
            raise
        metadata = dict(context.invocation_metadata())
        set_thread_operation(str(metadata.get(service.OPERATION, "")))
        _log.debug("call %s from %s", call, caller["address"])
        requester: RequesterJson = json.loads(metadata.get(service.WHO, "{}"))
        # The address comes last, so that the caller's metadata can't replace it.
        return {**caller, **requester, "address": caller["address"]}

    def describe(self, request: wire.DescribeRequest) -> wire.NodeFacts:
        """Return this node's name, version, addresses and running jobs, and which trees of `request.job` run
        here. If the request has an epoch, first move the job's fence up to that.

        Whether that job runs is read from its own records, not from the state directory's index of running
        jobs. If a record is damaged the call fails, since a wrong "no" could start the job twice.
        """
        state_dir = self._settings.state_dir
        job = request.job
        self._gate.advance_fence(job, request.epoch)
        fence = self._gate.fence(job)
        # The key None stands for the store of jobs that have no tree numbers, such as those of one container.
        stores = [(None, JobStore(state_dir)), *tree_stores(state_dir).items()] if job else []
        trees_here = [tree for tree, store in stores if store.knows(job) and store.find(job).runs]
        return wire.NodeFacts(
            version=self._build.version,
            commit=self._build.commit,
            node=self._node,
            boot_id=procfs.boot_id(),
            cache=bool(self._settings.cache_size),
            interfaces=[
                wire.Interface(name=name, addresses=addresses)
                for name, addresses in netns.addresses().items()
            ],
            newest_epoch=self._gate.newest_epoch(request.job),
            fence=fence,
            running_trees=[tree for tree in trees_here if tree is not None],
            restores=self._restores(request.job),
            running_jobs=sorted({*running_jobs(state_dir), *([job] if trees_here else [])}),
            standbys=[json.dumps(asdict(standby)) for standby in self._standbys.waiting(request.job)],
        )

    def start(self, request: wire.StartRequest) -> wire.JobFacts:
        check_folder(request.folder)
        self._gate.take_over(request.job, request.epoch)
        with callers_limits():
            inherited = InheritedSettings.from_wire(request.inherited).with_network_limits()
        start_request = StartRequest(
            job=request.job,
            command=list(request.command),
            labels=dict(request.labels),
            nproc_per_node=request.nproc_per_node or None,
            user=request.user or None,
            allow_io_uring=request.allow_io_uring,
            folder=Path(request.folder),
            inherited=inherited,
        )
        self._redirects.remove_unused()
        position = TreePosition(request.node_rank, request.nnodes, request.incarnation)
        store = self._store(request.node_rank)
        record = start_tree(store, start_request, request.environment, position)
        # Check again: during the start, a newer command may have been told that no tree runs here.
        try:
            self._gate.refuse_if_fenced(request.job, request.epoch)
        except OldEpochError:
            stop(store, request.job, timedelta())
            raise
        gpu = WANTS_LIBRARIES in request.environment
        start_watcher(store, record, self._settings, request.environment, gpu=gpu)
        return _job_facts(store.find(request.job))

    def job(self, request: wire.JobQuery) -> wire.JobFacts:
        try:
            return _job_facts(self._store(request.tree).find(request.job))
        except JobNotFoundError:
            return wire.JobFacts(state=wire.JobFacts.UNKNOWN)

    def watch(self, request: wire.JobQuery, context: grpc.ServicerContext) -> Iterator[wire.JobFacts]:
        """Send a tree's state now, whenever it changes, and after each `service.WATCH_REPEAT`, until the
        caller hangs up.
        """
        last_sent = None
        repeat_at = 0.0
        try:
            caller = self.authenticate("watch", context)
            CALLER.set(caller)
            with self.calls.counting("watch", caller):
                while context.is_active():
                    facts = self.job(request)
                    if facts != last_sent or runtime.monotonic() >= repeat_at:
                        last_sent = facts
                        repeat_at = runtime.monotonic() + service.WATCH_REPEAT.total_seconds()
                        yield facts
                    runtime.sleep(_WATCH_INTERVAL.total_seconds())
        except Exception as error:
            _fail_call(context, error)

    def relay(self, batches: Iterator[ToRelay], context: grpc.ServicerContext) -> Iterator[FromRelay]:
        """Make a coordinator's calls to other agents, until it hangs up."""
        try:
            with dropping(grpc.RpcError), self.calls.counting("relay", self.authenticate("relay", context)):
                yield from forwarder.forward(self._settings, batches)
        except Exception as error:
            _fail_call(context, error)

    def log(self, request: wire.LogQuery) -> wire.LogBlock:
        tail = request.tail_lines if request.HasField("tail_lines") else None
        reach = _USERS_TAIL_BYTES if _user() else 0
        block = read_log(self._store(request.tree), request.job, request.offset, tail, reach)
        return wire.LogBlock(data=block.data, offset=block.offset, ended=block.ended, path=block.path)

    def links(self, request: wire.JobQuery) -> wire.LinkFacts:
        record = self._store(request.tree).running(request.job)
        return wire.LinkFacts(processes=json.dumps(nic_usage.of_processes(record.root_pid)))

    def end(self, request: wire.EndRequest) -> wire.JobFacts:
        """Stop a tree, unless it belongs to another incarnation than the request names."""
        longest_grace = _USERS_GRACE if _user() else timedelta.max
        grace = min(timedelta(seconds=request.grace_seconds), longest_grace)
        store = self._store(request.tree)
        facts = self.job(wire.JobQuery(job=request.job, tree=request.tree))
        if facts.state == wire.JobFacts.UNKNOWN:
            return facts
        # Incarnation 0 stands for any incarnation, unless the request is `exact`.
        names_incarnation = request.incarnation or request.exact
        if names_incarnation and facts.incarnation != request.incarnation:
            return facts

        self._gate.take_over(request.job, request.epoch)
        with audit.action(
            self._settings, "stop", job=request.job, nodes=[self._node], who=CALLER.get(RequesterJson())
        ):
            if request.stops_job:
                with dropping(OSError):  # a full disk must not keep a job from being stopped
                    mark_job_stopped(store.find(request.job).record)
            facts = _job_facts(stop(store, request.job, grace))
        self._redirects.remove_unused()
        return facts

    def settle(self, request: wire.SettleRequest) -> wire.SettleFacts:
        """Record a migration's outcome (`verdict`) if one is proposed and none is recorded yet. Return the
        recorded outcome, and whether a tree here is still paused for that migration (`parked`).
        """
        verdict = self.moves.settle(
            request.operation, MigrationOutcome(request.verdict) if request.verdict else None
        )
        return wire.SettleFacts(verdict=verdict, parked=self.moves.is_prepared(request.operation))

    def answer(self, request: wire.StandbyAnswer) -> wire.Nothing:
        """Pass the coordinator's answer on to a standby that waits on this node."""
        self._standbys.answer(request.standby, json.loads(request.json))
        return wire.Nothing()

    def notice(self, request: wire.JobQuery) -> wire.Nothing:
        """Pass a preemption notice on to the tree's standby, if it has one."""
        standby = self._store(request.tree).find(request.job).record.standby
        pid = pid_of(standby) if standby else None
        if pid:
            os.kill(pid, signal.SIGPWR)  # native/standby/standby.c
        return wire.Nothing()

    def ask(self, request: wire.Question) -> wire.Reply:
        """Answer a question in JSON, with the handler that `topics.py` names for its topic."""
        if _user() is not None and not topics.is_for_users(request.topic):
            raise NotPermittedError()
        _log.debug("question about %s", request.topic)
        question = json.loads(request.json)
        answer = topics.answer(
            request.topic, self._node, self._settings, question, CALLER.get(RequesterJson())
        )
        return wire.Reply(json=json.dumps(answer))

    def _has_operation(self, job: str) -> bool:
        return any(begin.job == job for begin in self._under_way)

    def _restores(self, job: str) -> set[str]:
        """Return the ids of the operations that are restoring `job` on this node. Plans don't count."""
        restores = (begin for begin in self._under_way if begin.job == job and begin.HasField("restore"))
        return {begin.operation for begin in restores if not begin.restore.plan_only}

    def _store(self, tree: int) -> JobStore:
        return user_tree_store(self._settings.state_dir, tree, _user())

    def operate(
        self, messages: Iterator[wire.ToNode], context: grpc.ServicerContext
    ) -> Iterator[wire.FromNode]:
        """Start a worker for this node's part of a take, restore or migration, and relay the messages between
        that worker and the coordinator.

        After the worker has reported a failure, the call stays open until the coordinator stops sending: if
        one of its writes meets the end of the call, grpc.aio reports an internal error instead of our status
        (aio/_call.py, `_write`).
        """
        with ExitStack() as call_scope:
            yield from self._operate(messages, context, call_scope)

    def _admit(self, begin: wire.Begin, caller: RequesterJson, call_scope: ExitStack) -> None:
        """Count the operation against its caller's limits and record its epoch, or raise `CwError`.

        :param call_scope: the operation counts against those limits until this is closed.
        """
        check_begin(begin)
        call_scope.enter_context(self.calls.counting("operate", caller))
        if begin.HasField("restore"):
            uid = caller_context.ordinary_uid(caller)
            if uid is not None:
                check_job_limit(self._settings, of_uid(uid), begin.job)
        self._redirects.remove_unused()

        if not service.is_plan(begin):  # a plan changes nothing, so its order does not matter
            self._gate.admit(begin)

    def _operate(
        self, messages: Iterator[wire.ToNode], context: grpc.ServicerContext, call_scope: ExitStack
    ) -> Iterator[wire.FromNode]:
        try:
            caller = self.authenticate("operate", context)
            first_message = next(messages)
        except (StopIteration, grpc.RpcError):  # the caller has gone before its first message
            return
        except Exception as error:
            _fail_call(context, error)
            return
        begin = first_message.begin
        set_thread_operation(begin.operation)
        try:
            self._admit(begin, caller, call_scope)
        except Exception as error:  # a full disk, for example
            audit.denied(self._settings, begin.WhichOneof("kind") or "", error, job=begin.job, who=caller)
            _log.info("refused tree %d of job %s: %s", begin.tree, begin.job, error)
            why = remote_errors.to_text(error)
            yield wire.FromNode(vote=wire.Vote(epoch=begin.epoch, phase=Phase.ABORT, yes=False, json=why))
            drain(messages)
            return

        yield from self._run_worker(first_message, messages, caller, context)

    def _run_worker(
        self,
        first_message: wire.ToNode,
        messages: Iterator[wire.ToNode],
        caller: RequesterJson,
        context: grpc.ServicerContext,
    ) -> Iterator[wire.FromNode]:
        begin = first_message.begin
        # In a take, groups of trees agree on who stores which chunk. The first tree of a group listens for
        # the others.
        leads_group = begin.take.group.trees[:1] == [begin.tree]
        if leads_group:
            begin.take.group.host = self._host  # the name that others dial may mean another address here

        self._under_way.append(begin)
        operation_folder = self._settings.state_dir / "operations" / f"{begin.operation}.{begin.tree}"
        with ExitStack() as on_failure:
            on_failure.callback(self._under_way.remove, begin)
            agent_end, worker_end = socket.socketpair()
            frames = FramedSocket(agent_end)
            on_failure.callback(frames.close)
            with worker_end:
                worker = self.workers.start(worker_end, backend_modules(begin.repository))
            frames.send(wire.ToNode(reply=json.dumps(caller)))
            frames.send(first_message)
            stream = WorkerStream(worker, frames, messages)
            on_failure.pop_all()
        try:
            yield from stream.answers(log=operation_folder)
        except WorkerDiedError as error:
            _fail_call(context, error)
        finally:
            stream.close()
            self._finish_operation(begin, voted_for_commit=stream.voted_for_commit)
        if stream.voted_no:
            stream.wait_for_coordinator()  # keeps the call open; `operate` says why

    def _finish_operation(self, begin: wire.Begin, *, voted_for_commit: bool) -> None:
        """Clean up after an operation whose worker has exited."""
        self._under_way.remove(begin)
        self._redirects.sweeper.note(begin.job)
        is_migration = begin.HasField("move") and not service.is_plan(begin)
        if is_migration and not voted_for_commit:
            # A commit needs every node's vote, so the migration is aborted (ENDED). Record that here, so
            # that others can learn it even if the node that decides the outcome dies.
            with dropping(OSError, CwError):
                self.moves.settle(begin.operation, MigrationOutcome.ENDED)
        self.moves.wake()
        if not begin.HasField("take"):  # a restore or migration may have recreated an nftables table
            self._redirects.exempt_agent_port()


def _user() -> int | None:
    """Return the uid of the ordinary user for whom this thread's call is made; None for root."""
    return caller_context.ordinary_uid(CALLER.get(RequesterJson()))


def _job_facts(view: JobView) -> wire.JobFacts:
    return wire.JobFacts(
        state=_STATES[view.state],
        incarnation=view.record.incarnation,
        pid=view.record.init,
        exit_code=view.exit_code or 0,
        signal=view.signal,
        log=view.record.log,
        findings=running_findings.to_wire(view),
    )


def _check_caller(context: grpc.ServicerContext) -> None:
    names: Iterable[Any] = context.auth_context().get("x509_common_name", [])
    if COORDINATOR.encode() not in names:
        raise NotCoordinatorError(name=b", ".join(names).decode(errors="replace"), wanted=COORDINATOR)


def _fail_call(context: grpc.ServicerContext, error: BaseException) -> None:
    """End a gRPC call with one of our errors, encoded as :mod:`remote_errors` reads it."""
    context.set_code(grpc.StatusCode.FAILED_PRECONDITION)
    context.set_details(remote_errors.to_text(error))
