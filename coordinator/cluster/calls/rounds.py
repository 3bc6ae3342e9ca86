"""Asks many agents together, and returns an answer or an error for each."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from datetime import timedelta
from functools import partial
from typing import TypeVar

from cw_snapshot.coordinator.cluster.agents import (
    CALL_TIMEOUT,
    AgentCall,
    AgentClient,
    Cluster,
    NodeUnreachableError,
    follow_renewal,
    relays_for,
)
from cw_snapshot.coordinator.cluster.calls.routing import CallRound, answer_or_error
from cw_snapshot.coordinator.cluster.versions import refuse_other_versions
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.messages.topics import AnswerT, QuestionT, Topic
from cw_snapshot.coordinator.protocol.port_probe import ProbeResult, probe
from cw_snapshot.errors import CwError

_THREADS = 64
_K = TypeVar("_K")
_T = TypeVar("_T")


def ask_all(questions: Mapping[_K, Callable[[], _T]], *, only_reads: bool = False) -> dict[_K, _T | CwError]:
    """Run calls to agents in parallel, and return an answer or an error for each.

    :param questions: preferably `AgentCall`s. Other functions need threads, and can't use relays.
    :param only_reads: the calls may be repeated or abandoned. If a signal interrupts us, we need not wait for
        them to end, which takes long with a dead node.
    """
    calls = [question for question in questions.values() if isinstance(question, AgentCall)]
    if len(calls) < len(questions):
        return _ask_in_threads(questions, only_reads=only_reads)
    if not calls:
        return {}
    clients = [call.client for call in calls]
    follow_renewal(clients)
    work = CallRound(calls, only_reads=only_reads).run(relays_for(clients))
    pool = runtime.thread_pool(1)
    try:
        return dict(zip(questions, pool.submit(runtime.wait_for, work).result(), strict=True))
    finally:
        pool.shutdown(wait=not only_reads)


def _ask_in_threads(questions: Mapping[_K, Callable[[], _T]], *, only_reads: bool) -> dict[_K, _T | CwError]:
    def ask(question: Callable[[], _T]) -> _T | CwError:
        try:
            return question()
        except CwError as error:
            return error

    pool = runtime.thread_pool(_THREADS)
    try:
        return dict(zip(questions, pool.map(ask, questions.values()), strict=True))
    finally:
        pool.shutdown(wait=not only_reads)


def ask_at_once(calls: Mapping[_K, Awaitable[_T]]) -> dict[_K, _T | CwError]:
    """As :func:`ask_all`, but begin all calls together, and without relays. So one timeout passes however
    many nodes are silent.
    """

    async def gather_answers() -> list[_T | CwError]:
        return await asyncio.gather(*map(answer_or_error, calls.values()))

    return dict(zip(calls, runtime.wait_for(gather_answers()), strict=True))


def ask_each(
    topic: Topic[QuestionT, AnswerT],
    questions: Mapping[_K, tuple[AgentClient, QuestionT]],
    limit: timedelta = CALL_TIMEOUT,
    *,
    only_reads: bool = False,
) -> dict[_K, AnswerT | CwError]:
    """Send each agent its own question of the kind `topic`, in parallel, and return an answer or an error for
    each.
    """
    calls = {key: client.ask_call(topic, question, limit) for key, (client, question) in questions.items()}
    return ask_all(calls, only_reads=only_reads)


def slow_nodes(cluster: Cluster, answers: Mapping[str, object]) -> list[str]:
    """Return the nodes that have not answered in time although their agents listen. Those are worth asking
    again, while a dead node would only cost its time limit twice.
    """
    late = [
        node
        for node, answer in answers.items()
        if isinstance(answer, NodeUnreachableError) and answer.timed_out
    ]
    probe_results = ask_all({node: partial(probe, cluster.address(node)) for node in late})
    return [node for node in late if probe_results[node] is ProbeResult.LISTENS]


def answers_of(answers: Mapping[_K, _T | CwError]) -> dict[_K, _T]:
    """Return the answers of :func:`ask_all`, or raise the first error among them.

    :raises VersionDiffersError: before any other error, and for all such nodes at once.
    """
    refuse_other_versions({str(key): answer for key, answer in answers.items()})
    successes = {}
    for key, answer in answers.items():
        if isinstance(answer, CwError):
            raise answer
        successes[key] = answer
    return successes
