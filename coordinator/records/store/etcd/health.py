"""Examining an etcd cluster, for `doctor` and the status page. It needs no more rights than the store has.

`examine` collects `EtcdFacts`: it tries a read at every member, and puts all further questions to one that
answers. A check that etcd denies us is listed as `unchecked`. `judge` turns the facts into advice.
"""

from __future__ import annotations

import asyncio
import http.client
import re
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass, field, replace
from typing import TypeVar

from google.protobuf.message import Message

from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.records.store.etcd import etcd_subset_pb2 as api
from cw_snapshot.coordinator.records.store.etcd.client import (
    DEADLINE_SECONDS,
    EtcdClient,
    refused_with,
    short_reason,
)
from cw_snapshot.coordinator.records.store.interface import (
    ClusterStoreDeniedError,
    ClusterStoreFullError,
    ClusterStoreUnreachableError,
    StoreHealth,
)

_M = TypeVar("_M", bound=Message)
DEFAULT_QUOTA = 2 << 30
NEARLY_FULL = 0.8
FIRST_COMPACTION_BY = 10_000
LONGEST_HISTORY = 1_000_000
"""etcd does not say whether it compacts. We conclude that it does not if it still has its first revision
after `FIRST_COMPACTION_BY` revisions, or has one that is `LONGEST_HISTORY` revisions old.
"""
_GUIDE = "docs/guides/etcd.md"
_RIGHTS = "authentication"
_HISTORY = "compaction"
_MEMBERS = "list of members"
_SPACE = "free space"
_ALARMS = "alarms"
_BY_HAND = {
    _RIGHTS: "`etcdctl role get cw-snapshot`",
    _HISTORY: "`etcdctl endpoint status`",
    _MEMBERS: "`etcdctl member list`",
    _SPACE: "`etcdctl endpoint status`",
    _ALARMS: "`etcdctl alarm list`",
}
"""For each check, the command with which an operator can make it if we can't."""
_ALARM_NAMES = {1: "NOSPACE", 2: "CORRUPT"}
"""etcd's enum AlarmType (api/etcdserverpb/rpc.proto)."""
_METRIC = re.compile(r"^(etcd_\w+(?:\{.*\})?) ([\d.e+]+)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class EtcdFacts:
    """What the members of an etcd cluster have said."""

    endpoints: tuple[str, ...]
    error: ClusterStoreUnreachableError | None = None
    """Why no member can be used."""
    down: Mapping[str, str] = field(default_factory=dict)
    """The endpoints that can't be used, and why."""
    clusters: int = 1
    """To how many clusters the endpoints belong."""
    voters: int | None = None
    """How many voting members the cluster has."""
    leader: str = ""
    """The leader's endpoint, if it is among ours."""
    database_bytes: int | None = None
    quota: int = DEFAULT_QUOTA
    alarms: frozenset[str] = frozenset()
    authenticates: bool = True
    confined: bool = True
    """Whether our certificate is refused outside our prefix."""
    long_history: int = 0
    """The number of revisions that etcd is known to keep, if that is too many."""
    unchecked: Mapping[str, str] = field(default_factory=dict)
    """The checks that could not be made, and why. The fields about them have only their defaults."""


async def examine(client: EtcdClient) -> EtcdFacts:
    """Ask every member. Takes one deadline if a member is silent."""
    endpoints = client.config.endpoints
    permitted_read = api.Range(key=f"{client.config.prefix}/".encode())
    try:
        reads = (
            client.attempt(endpoint, "KV/Range", permitted_read, api.Entries, DEADLINE_SECONDS)
            for endpoint in endpoints
        )
        answers = dict(zip(endpoints, await asyncio.gather(*reads), strict=True))
    except ClusterStoreUnreachableError as error:
        return EtcdFacts(endpoints, error=error)
    # In place of an answer, a failed attempt returns its reason as a string.
    down = {endpoint: why for endpoint, why in answers.items() if isinstance(why, str)}
    headers = {endpoint: answer.header for endpoint, answer in answers.items() if not isinstance(answer, str)}
    if not headers:
        return EtcdFacts(endpoints, error=client.outage(down))
    facts = EtcdFacts(endpoints, down=down, clusters=len({header.cluster for header in headers.values()}))
    return await _examine_member(client, facts, headers, key=permitted_read.key)


async def _examine_member(
    client: EtcdClient, facts: EtcdFacts, headers: Mapping[str, api.Header], *, key: bytes
) -> EtcdFacts:
    """Add to `facts` what the first member that answers tells, and which checks could not be made.

    :param headers: the header of each member's answer, by endpoint.
    :param key: a key that our certificate may read.
    """
    endpoint, header = next(iter(headers.items()))
    probe = _Probe(client, endpoint)
    unchecked = [_RIGHTS, _HISTORY, _MEMBERS, _SPACE, _ALARMS]
    why_unchecked = "etcd denies that request to this machine's certificate"
    try:
        facts = replace(facts, confined=await probe.is_confined())
        # Only an etcd with authentication can confine us, so then there is no need to ask.
        facts = replace(facts, authenticates=facts.confined or await probe.authenticates())
        unchecked.remove(_RIGHTS)

        facts = replace(facts, long_history=await probe.long_history(key, header.revision))
        unchecked.remove(_HISTORY)

        members = await probe.optional("Cluster/MemberList", api.Members)
        if members:
            facts = replace(facts, voters=sum(not member.learner for member in members.members))
            unchecked.remove(_MEMBERS)

        metrics = await asyncio.to_thread(_metrics, client, endpoint)
        facts = replace(facts, quota=int(metrics.get("etcd_server_quota_backend_bytes", 0)) or DEFAULT_QUOTA)
        status = await probe.optional("Maintenance/Status", api.Status)
        if status:
            endpoints_of_leader = (address for address in headers if headers[address].member == status.leader)
            leader = next(endpoints_of_leader, "")
            facts = replace(facts, leader=leader, database_bytes=status.database_bytes)
        elif "etcd_mvcc_db_total_size_in_bytes" in metrics:
            facts = replace(facts, database_bytes=int(metrics["etcd_mvcc_db_total_size_in_bytes"]))
        is_quota_known = bool(metrics)
        if is_quota_known and facts.database_bytes is not None:
            unchecked.remove(_SPACE)

        alarms = await probe.alarms(status, metrics)
        if alarms is not None:
            facts = replace(facts, alarms=alarms)
            unchecked.remove(_ALARMS)
    except ClusterStoreUnreachableError as error:  # what was learnt until then is worth showing
        log_dropped(error)
        why_unchecked = f"the member at {endpoint} did not answer every question"
    return replace(facts, unchecked=dict.fromkeys(unchecked, why_unchecked))


@dataclass(frozen=True, slots=True)
class _Probe:
    """Questions to one member that answers."""

    client: EtcdClient
    endpoint: str

    async def ask(self, method: str, request: Message, answer: type[_M]) -> _M:
        answer_or_reason = await self.client.attempt(self.endpoint, method, request, answer, DEADLINE_SECONDS)
        if isinstance(answer_or_reason, str):
            raise self.client.outage({self.endpoint: answer_or_reason})
        return answer_or_reason

    async def optional(self, method: str, answer: type[_M]) -> _M | None:
        """Call a method that some versions of etcd allow only their root user; None if it is denied."""
        with dropping(ClusterStoreDeniedError):
            return await self.ask(method, api.Empty(), answer)
        return None

    async def alarms(self, status: api.Status | None, metrics: Mapping[str, float]) -> frozenset[str] | None:
        """Return the alarms that are raised, or None if etcd does not tell.

        The status is preferred, since Maintenance/Alarm goes through etcd's log as a write does. The metrics
        can show an alarm, but never that there is none: etcd 3.5 has no metric for alarms.
        """
        if status is not None:
            return frozenset(re.findall(r"alarm:(\w+)", " ".join(status.errors)))
        alarm_list = await self.optional("Maintenance/Alarm", api.Alarms)
        if alarm_list:
            return frozenset(
                _ALARM_NAMES.get(alarm.kind, str(alarm.kind)) for alarm in alarm_list.alarms if alarm.kind
            )
        alarm_metrics = " ".join(
            name for name, value in metrics.items() if value and "_server_alarms{" in name
        )
        return frozenset(re.findall(r'alarm_type="(\w+)"', alarm_metrics)) or None

    async def is_confined(self) -> bool:
        """Return whether etcd denies our certificate a key outside our prefix."""
        try:
            await self.ask("KV/Range", api.Range(key=b"cw-snapshot-probe-outside-of-its-prefix"), api.Entries)
        except ClusterStoreDeniedError as error:
            log_dropped(error)
            return True
        return False

    async def authenticates(self) -> bool:
        """Return whether authentication is on. etcd 3.4 has no call that tells, so this tries an empty login
        and looks at the reason for the refusal.
        """
        try:
            await self.ask("Auth/Authenticate", api.Empty(), api.Empty)
        except ClusterStoreUnreachableError as error:
            return not refused_with(error, "authentication is not enabled")
        return True

    async def long_history(self, key: bytes, newest: int) -> int:
        """Return how many revisions etcd is known to keep, if that is too many; else 0.

        The test is whether `key` can still be read at a revision long before `newest`.
        """
        if newest <= FIRST_COMPACTION_BY:
            return 0
        oldest = max(1, newest - LONGEST_HISTORY)
        try:
            await self.ask("KV/Range", api.Range(key=key, revision=oldest), api.Entries)
        except ClusterStoreUnreachableError as error:
            if refused_with(error, "has been compacted"):
                return 0
            raise
        return newest - oldest


def _metrics(client: EtcdClient, endpoint: str) -> dict[str, float]:
    """Read a member's metrics, which alone have its quota; {} if they can't be had."""
    with dropping(OSError, ValueError, http.client.HTTPException):
        context = client.tls_context()
        connection = http.client.HTTPSConnection(endpoint, timeout=DEADLINE_SECONDS, context=context)
        with closing(connection):
            connection.request("GET", "/metrics")
            text = connection.getresponse().read().decode()
            return {name: float(value) for name, value in _METRIC.findall(text)}
    return {}


def judge(facts: EtcdFacts) -> StoreHealth:
    """Say what the facts mean for the operator."""
    if facts.error is not None:
        evidence = f" ({'; '.join(facts.error.evidence)})" if facts.error.evidence else ""
        why = str(facts.error.fields["why"]).removesuffix(".") + evidence
        return StoreHealth(usable=False, summary=why)
    endpoint_count = len(facts.endpoints)
    summary = [f"{endpoint_count - len(facts.down)} of {endpoint_count} members answer"]
    if facts.leader:
        summary.append(f"the leader is {facts.leader}")
    if facts.database_bytes is not None:
        summary.append(f"{facts.database_bytes / 2**20:,.0f} of {facts.quota / 2**20:,.0f} MiB are used")
    usable = facts.clusters == 1 and not facts.alarms
    return StoreHealth(usable, "; ".join(summary), tuple(_warnings(facts)), tuple(_failures(facts)))


def _warnings(facts: EtcdFacts) -> list[str]:
    warnings = [
        f"The member at {endpoint} can't be used: {short_reason(why)}. Bring it back before another fails."
        for endpoint, why in facts.down.items()
    ]
    warnings += [
        f"Not checked: etcd's {check}, since {why}. Run {_BY_HAND[check]} as etcd's root user."
        for check, why in facts.unchecked.items()
    ]
    if facts.voters is not None and facts.voters > len(facts.endpoints):
        warnings.append(
            f"The cluster file lists {len(facts.endpoints)} of etcd's {facts.voters} members. "
            "List all under `endpoints`, so that any of them can answer."
        )
    if not facts.alarms and (facts.database_bytes or 0) > NEARLY_FULL * facts.quota:
        warnings.append(
            f"etcd is near its quota, at which it refuses writes. Compact and defragment it ({_GUIDE})."
        )
    if facts.long_history:
        warnings.append(
            f"etcd keeps at least {facts.long_history:,} old revisions, and will fill up. "
            "Start it with --auto-compaction-mode=revision --auto-compaction-retention=1000."
        )
    if facts.authenticates and not facts.confined:
        warnings.append(
            "This machine's certificate may also read etcd keys that are not cw-snapshot's. Limit its "
            f"role to the prefix ({_GUIDE})."
        )
    return warnings


def _failures(facts: EtcdFacts) -> list[str]:
    failures = []
    if not facts.authenticates:
        failures.append(
            "etcd has no authentication: whoever can connect may write job records, and so act as root on "
            f"every node. Create its roles and run `etcdctl auth enable` ({_GUIDE})."
        )
    if facts.clusters > 1:
        failures.append("The endpoints belong to different etcd clusters. List the members of only one.")
    for alarm in sorted(facts.alarms):
        fix = (
            ClusterStoreFullError(store="").fix
            if alarm == "NOSPACE"
            else f"restore it from a backup ({_GUIDE})."
        )
        failures.append(f"etcd has raised the alarm {alarm}, and refuses writes: {fix}")
    return failures
