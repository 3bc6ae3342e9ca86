"""Asking the witnesses of a job's leases without waiting for dead ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, as_completed, wait
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import AgentClient, Cluster
from cw_snapshot.coordinator.node.lease_witness import lease_state_of
from cw_snapshot.coordinator.protocol.lease_rules import LeaseState, majority
from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.errors import CwError, ExitCode

_LIMIT = timedelta(seconds=5)
_THREADS = 64


class NoMajorityError(CwError):
    """The lease of job {job} needs {needed} of its witnesses {witnesses}; too few answer.

    Fix: bring their agents back. For a new start or a restore, you can name other `witnesses` in the cluster
    file, or use `cw-snapshot restore --no-lease`.
    """

    code = "no-majority"
    exit_code = ExitCode.REFUSED


@dataclass(frozen=True, slots=True)
class WitnessReply:
    """One witness's answer."""

    book: LeaseState
    silence: dict[str, float]
    ages: dict[int, float]
    """Seconds since it learned of each lease, by serial."""


class Quorum:
    """Calls that a majority has overtaken go on until the panel closes."""

    def __init__(self, job: str, cluster: Cluster, pool: ThreadPoolExecutor, held: ExitStack) -> None:
        self.job, self.cluster = job, cluster
        self._pool, self._held = pool, held
        self._clients: dict[tuple[str, str], AgentClient] = {}
        self._calls: dict[Future[WitnessReply], str] = {}

    def send(self, witnesses: Mapping[str, str], question: Facts) -> None:
        """Send a question (see `LeaseWitness.answer`) to these nodes, at these addresses."""
        self._calls = {}
        for node, address in witnesses.items():
            if (node, address) not in self._clients:
                one = replace(self.cluster, nodes={node: self.cluster.nodes.get(node, address)})
                self._clients[node, address] = self._held.enter_context(one.connect([node]))[node]
            self._calls[self._pool.submit(self._call, self._clients[node, address], question)] = node

    def _call(self, client: AgentClient, question: Facts) -> WitnessReply:
        answer = client.ask("lease", {"job": self.job, **question}, _LIMIT)
        book = lease_state_of(answer["book"])
        ages = {lease.serial: age for lease, age in zip(book.leases, answer["ages"], strict=True)}
        return WitnessReply(book, answer["silence"], ages)

    def ask(
        self,
        witnesses: Mapping[str, str],
        question: Facts,
        agrees: Callable[[LeaseState], bool] = lambda _: True,
    ) -> dict[str, WitnessReply]:
        """The answers so far, as soon as a majority agrees, or else when all calls have ended.

        :raises NoMajorityError: no majority has answered at all.
        """
        self.send(witnesses, question)
        heard, errors, needed = {}, [], majority(witnesses)
        for call in as_completed(self._calls):
            try:
                heard[self._calls[call]] = call.result()
            except CwError as error:
                errors.append(error.message)
            if sum(agrees(one.book) for one in heard.values()) >= needed:
                break
        if len(heard) < needed:
            raise NoMajorityError(
                job=self.job, needed=needed, witnesses=", ".join(witnesses), evidence=errors
            )
        return heard

    def wait_for_rest(self, limit: timedelta) -> dict[str, WitnessReply]:
        """Give the other witnesses time for the last question. Returns all answers to it."""
        heard = {}
        for call in wait(self._calls, limit.total_seconds()).done:
            with suppress(CwError):
                heard[self._calls[call]] = call.result()
        return heard


@contextmanager
def quorum_of(job: str, cluster: Cluster) -> Iterator[Quorum]:
    pool = ThreadPoolExecutor(_THREADS, "witness")
    try:
        with ExitStack() as held:  # closing a channel cancels its calls
            yield Quorum(job, cluster, pool, held)
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
