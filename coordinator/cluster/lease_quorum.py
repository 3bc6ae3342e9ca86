"""Ask the witnesses of a job's leases, and go on when a majority has answered, without waiting for
dead ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Executor, Future
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import AgentClient, Cluster
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.lease_witness import lease_state_of
from cw_snapshot.coordinator.protocol.lease_rules import LeaseState, majority
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.messages.topics import LeaseChange, LeaseQuestion
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry

_LIMIT = timedelta(seconds=5)
_THREADS = 64


class NoMajorityError(CwError):
    """Too few witnesses answer for the lease of job {job}. The lease needs {needed} of these witnesses:
    {witnesses}.

    Fix: bring the agents on the witness nodes back. If you are starting or restoring the job, you can instead
    name other `witnesses` in the cluster file. To restore the job without a lease, use `cw-snapshot restore
    --no-lease`.
    """

    code = "no-majority"
    exit_code = ExitCode.REFUSED
    retry = Retry.LATER
    blames = Blame.NODE


@dataclass(frozen=True, slots=True)
class WitnessReply:
    """One witness's reply: what it has recorded of the job's leases, and how long ago each tree's lease guard
    last asked it for a renewal.
    """

    book: LeaseState
    """The witness's record of the job's leases and their guards."""
    silence: dict[str, float]
    """Seconds since each guard last asked for a renewal, by the guard's id."""
    ages: dict[int, float]
    """Seconds since the witness learned of each of the job's leases, by the lease's serial number."""

    @property
    def renewed(self) -> dict[str, float]:
        """The entries of `silence` for the guards from which this witness has really had a renewal.

        A witness that has restarted counts both a guard's silence and the lease's age from its own start.
        Such a silence is no sign of life. Only one that is shorter than the lease's age shows a renewal.
        """
        return {
            guard: self.silence[guard]
            for guard, holder in self.book.holders.items()
            if self.silence[guard] < self.ages.get(holder.serial, 0)
        }


def ask_witness(client: AgentClient, job: str, question: LeaseChange) -> WitnessReply:
    answer = client.ask(topics.LEASE, LeaseQuestion({"job": job, **question}), _LIMIT)
    state = lease_state_of(answer["book"])
    ages = {lease.serial: age for lease, age in zip(state.leases, answer["ages"], strict=True)}
    return WitnessReply(state, answer["silence"], ages)


class Quorum:
    """Sends questions about one job's leases to its witnesses. Once a majority has answered, the calls to the
    slower witnesses continue in the background until this object is closed.
    """

    def __init__(self, job: str, cluster: Cluster, pool: Executor, connections: ExitStack) -> None:
        self.job = job
        self.cluster = cluster
        self._pool = pool
        self._connections = connections
        self._clients: dict[tuple[str, str], AgentClient] = {}
        self._calls: dict[Future[WitnessReply], str] = {}

    def send(self, witnesses: Mapping[str, str], question: LeaseChange) -> None:
        """Send a question to these witnesses, given as addresses by node, without waiting for their
        replies.
        """
        self._calls = {}
        for node, address in witnesses.items():
            if (node, address) not in self._clients:
                witness_cluster = replace(self.cluster, nodes={node: self.cluster.nodes.get(node, address)})
                clients = self._connections.enter_context(witness_cluster.connect([node]))
                self._clients[node, address] = clients[node]
            call = self._pool.submit(ask_witness, self._clients[node, address], self.job, question)
            self._calls[call] = node

    def ask(
        self,
        witnesses: Mapping[str, str],
        question: LeaseChange,
        agrees: Callable[[LeaseState], bool] = lambda _: True,
    ) -> dict[str, WitnessReply]:
        """Send a question about the job's lease to its witnesses, and return their replies by node. Return as
        soon as the function `agrees` accepts the replies of a majority, or else when all calls have ended.

        :raises NoMajorityError: no majority has answered at all.
        """
        self.send(witnesses, question)
        replies = {}
        errors = []
        needed = majority(witnesses)
        for call in runtime.as_completed(self._calls):
            try:
                replies[self._calls[call]] = call.result()
            except CwError as error:
                errors.append(error.message)
            if sum(agrees(reply.book) for reply in replies.values()) >= needed:
                break
        if len(replies) < needed:
            raise NoMajorityError(
                job=self.job, needed=needed, witnesses=", ".join(witnesses), evidence=errors
            )
        return replies

    def wait_for_rest(self, limit: timedelta) -> dict[str, WitnessReply]:
        """Wait up to `limit` for the other witnesses' replies to the last question. Return all
        replies to it.
        """
        replies = {}
        for call in runtime.completed_within(self._calls, limit.total_seconds()):
            with dropping(CwError):
                replies[self._calls[call]] = call.result()
        return replies


@contextmanager
def quorum_of(job: str, cluster: Cluster) -> Iterator[Quorum]:
    pool = runtime.thread_pool(_THREADS, "witness")
    try:
        with ExitStack() as connections:  # closing a channel cancels its calls
            yield Quorum(job, cluster, pool, connections)
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
