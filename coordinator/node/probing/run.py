"""One node's part in a run of probes: a thread that asks cw-prober, counts, traces, and keeps a short
history.

A *flow* is a series of probes from one of our NICs to a peer's. Its *opposite* flow comes back, and has the
same id with the lowest bit flipped. A flow's *age* is the milliseconds for which its route has been known and
unchanged; -1 if it has no such route. See docs/internals/probes.md.

Routes are learned as in traceroute: a *trace* is a probe with a small TTL, and a *pass* traces all hops of a
flow (`tracing.py`). The lists `_flows`, `_incoming` (the opposite flows), `_tracers` and `_sent` are
parallel, with one item for each flow that we send.
"""

from __future__ import annotations

import hashlib
import math
import socket
import threading
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import islice
from operator import attrgetter

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.coordinator.node.probing.counting import COUNTS, ArrivalCounter
from cw_snapshot.coordinator.node.probing.history import EARLY_SECONDS, EARLY_STEP, STEP, TotalsHistory
from cw_snapshot.coordinator.node.probing.prober import MUTE, Prober, ProberReport, has_carrier
from cw_snapshot.coordinator.node.probing.tracing import NicTracer
from cw_snapshot.coordinator.protocol.messages.probes import (
    ABSENT,
    ALWAYS_ON,
    NicReadingJson,
    ProbeReadAnswer,
    ProbeReadQuestion,
    ProbeStartQuestion,
)
from cw_snapshot.errors import CwError, ExitCode

SILENT_PEER_SECONDS = 3600
"""Nothing is sent to a node that neither we nor a command have heard for so long: its addresses may be
somebody else's by now.
"""
_TRACE_STEP = 0.05
_FIRST_PASS = 0.2
_PASS_IN_TEST = 15.0
_PASS_ALWAYS_ON = 60.0
"""Seconds before a pass of traces. The first waits for the opposite flows, which tell how long routes are."""
_DRAINING_SECONDS = 0.5
_STEADY_SECONDS = 2.0
_PATIENCE = 1.5
"""The seconds that a question waits for the prober, and for traces."""
_counts_of = attrgetter(*COUNTS)


class NotProbingError(CwError):
    """The node does not probe: {why}.

    Fix: if the node should probe, run `cw-snapshot network probe` again.
    """

    code = "not-probing"
    exit_code = ExitCode.ABORTED


class NodeProbeRun:
    """Probes from its creation on. Some thread must call `serve`.

    :param receivers: a socket for each NIC of the plan.
    """

    def __init__(self, plan: ProbeStartQuestion, receivers: Sequence[socket.socket]) -> None:
        self._plan = plan
        self._prober = Prober(plan, receivers)
        now = time.monotonic()

        # The flows, and what counts and traces them.
        self._flows = [flow for nic in plan["nics"] for flow in nic["flows"]]
        self._counters = [
            ArrivalCounter({flow["id"] ^ 1: flow["peer"] for flow in nic["flows"]}) for nic in plan["nics"]
        ]
        self._counter_and_sender = {
            flow["id"] ^ 1: (counter, flow["node"])
            for nic, counter in zip(plan["nics"], self._counters, strict=True)
            for flow in nic["flows"]
        }
        """By the id of an incoming flow: its counter, and the node that sends it."""
        self._incoming = [flow for counter in self._counters for flow in counter.flows.values()]
        self._nic_tracers = [NicTracer(len(nic["flows"])) for nic in plan["nics"]]
        self._tracers = [tracer for nic in self._nic_tracers for tracer in nic.flows]
        self._sent = [0] * len(self._flows)

        # The state of each NIC's socket.
        self._drops = [0] * len(receivers)
        self._full_at = [-math.inf] * len(receivers)
        """For each NIC, when its socket was last found to have dropped packets."""
        self._disturbed_at = [now] * len(receivers)
        """For each NIC, when its arrivals were last left uncounted because of such drops."""

        # Times and history.
        self._heard_at = {flow["node"]: now for flow in self._flows}
        self._started_at = now
        self._history = TotalsHistory(self._totals, now)
        self._next_pass = now + _FIRST_PASS
        self._reported_at = now

        # Between `serve` and the threads that ask.
        self._ended = False
        self._state_condition = threading.Condition()
        """Guards the counts and tracers. It is notified after each report of the prober, and at the end."""
        self._wake = threading.Event()

    def serve(self) -> None:
        """Run until `stop` is called or the prober ends. Only this waits for the prober, which may be
        stopped.
        """
        with suppress(OSError):
            interfaces = self._interfaces()
            # After a driver's reload, the sockets are bound to a NIC that no longer exists.
            while self._interfaces().items() <= interfaces.items():
                without_traces, with_traces = self._schedule_requests(time.monotonic())
                has_traces = with_traces != without_traces
                if has_traces:
                    self._ask(with_traces)
                    time.sleep(_TRACE_STEP)
                self._ask(without_traces, notes_hops=True)  # a report has the hops of the request before
                if not has_traces:
                    early = time.monotonic() - self._started_at < EARLY_SECONDS
                    with self._state_condition:
                        hurried = early or any(tracer.urgent for tracer in self._tracers)
                    self._wake.wait(EARLY_STEP if hurried else STEP)
                    self._wake.clear()
        self._prober.close()
        with self._state_condition:
            self._ended = True
            self._state_condition.notify_all()

    def _interfaces(self) -> dict[str, int]:
        """Return the kernel's index of each of the plan's NICs that exists."""
        indexes = {}
        for nic in self._plan["nics"]:
            with suppress(OSError):
                indexes[nic["name"]] = socket.if_nametoindex(nic["name"])
        return indexes

    def stop(self) -> None:
        self._prober.kill()
        self._wake.set()

    def read(self, question: ProbeReadQuestion) -> ProbeReadAnswer:
        """Return the counts, with every probe that has arrived before this call.

        The coordinator asks twice. Its first question has no `ages`, and only collects those of our flows.
        The second brings the ages of the opposite flows, so that arrivals are counted only for their present
        route. `ProbeReadAnswer` explains the columns.

        :raises NotProbingError: the prober is stopped or has ended.
        """
        with self._state_condition:
            self._retrace(set(question["retrace"]))
            asked_at = time.monotonic()
            self._wake.set()
            self._state_condition.wait_for(lambda: self._ended or self._reported_at >= asked_at, _PATIENCE)
            if self._reported_at < asked_at:
                raise NotProbingError(why="its cw-prober does not answer")
            return self._answer(question, asked_at)

    def _answer(self, question: ProbeReadQuestion, asked_at: float) -> ProbeReadAnswer:
        seconds = question["seconds"]
        tracers = self._tracers
        since = self._started_at if seconds is None else max(self._started_at, asked_at - seconds)
        ages = [
            -1 if tracer.varying or not tracer.hops else max(0, int(1e3 * (asked_at - tracer.settled_at)))
            for tracer in tracers
        ]
        columns = {"id": [flow["id"] for flow in self._flows], "epoch": [self._prober.epoch] * len(ages)}
        columns |= {"sent": self._sent, "age": ages, "revision": [tracer.revision for tracer in tracers]}
        plan_digest = hashlib.sha256(self._plan["key"].encode()).hexdigest()[:16]
        answer = ProbeReadAnswer(
            plan=plan_digest,
            seconds=asked_at - since,
            nics=[],
            pod_network=False,  # `answers.read_run` finds it out
            flows=columns,
            addresses=[],
            routes=[],
            lines=[],
        )
        opposite_ages = question["ages"]
        if opposite_ages is not None:
            self._heard_at |= {
                flow["node"]: asked_at
                for flow, age in zip(self._flows, opposite_ages, strict=True)
                if age != ABSENT
            }
            # What we sent is counted for our routes' ages, and what arrived for those of the senders.
            columns["recent"], *_ = self._history.growth(ages, since, asked_at)
            _, *arrival_columns = self._history.growth(opposite_ages, since, asked_at)
            columns |= dict(zip(COUNTS, arrival_columns, strict=True))
            self._add_details(answer)
        return answer

    def _retrace(self, ids: Collection[int]) -> None:
        """Trace the flows with these ids again, and wait a short time for the answers."""
        indexes = [index for index, flow in enumerate(self._flows) if flow["id"] in ids]
        for index in indexes:
            self._tracers[index].begin_pass(self._incoming[index].hops, urgent=True)
        self._wake.set()
        if self._reported_at - self._started_at < _PATIENCE:
            # The run has just begun. Without its first traces, the fabric would seem to have no routes.
            self._state_condition.wait_for(
                lambda: self._reported_at - self._started_at > _FIRST_PASS + _TRACE_STEP + EARLY_STEP,
                _PATIENCE,
            )
            self._state_condition.wait_for(
                lambda: not any(tracer.untried for tracer in self._tracers), _PATIENCE
            )
        else:  # routers limit their rate of answers, but allow another within `_PATIENCE`
            self._state_condition.wait_for(
                lambda: not any(self._tracers[index].urgent for index in indexes), _PATIENCE
            )

    def _schedule_requests(self, now: float) -> tuple[bytes, bytes]:
        """Return the prober's next request without traces, and with them.

        A request has a byte for each flow: 0 to probe as usual, `MUTE` to send nothing, or a TTL to trace.
        """
        with self._state_condition:
            if now >= self._next_pass:
                self._next_pass = now + (_PASS_ALWAYS_ON if self._plan["run"] == ALWAYS_ON else _PASS_IN_TEST)
                for tracer, opposite in zip(self._tracers, self._incoming, strict=True):
                    tracer.begin_pass(opposite.hops)
            silences = (now - self._heard_at[flow["node"]] for flow in self._flows)
            without_traces = bytes(MUTE if silence > SILENT_PEER_SECONDS else 0 for silence in silences)
            muted = iter(without_traces)
            ttls: list[int] = []
            for nic in self._nic_tracers:
                ttls += nic.next_ttls(now, list(islice(muted, len(nic.flows))))
            return without_traces, bytes(mute or ttl for mute, ttl in zip(without_traces, ttls, strict=True))

    def _ask(self, request: bytes, *, notes_hops: bool = False) -> None:
        """Send the prober a request, and count its report. With `notes_hops`, the tracers get its hops."""
        now = time.monotonic()
        report = self._prober.ask(request)
        with self._state_condition:
            self._count(report, now)
            if notes_hops:
                addresses = (report.hops.get(index) for index in range(len(self._flows)))
                for nic in self._nic_tracers:
                    nic.note(list(islice(addresses, len(nic.flows))), now)

            self._history.sample(now)
            self._reported_at = now
            self._state_condition.notify_all()

    def _count(self, report: ProberReport, now: float) -> None:
        draining_counters = set()
        for index, counter in enumerate(self._counters):
            if report.drops[index] != self._drops[index]:
                self._full_at[index] = time.monotonic()  # the answer may have taken long
            # What a full socket has kept is not counted: it takes a while to read, and a gap follows it.
            if self._reported_at < self._full_at[index] + _DRAINING_SECONDS:
                counter.forget_numbers()
                draining_counters.add(counter)
                self._disturbed_at[index] = now
        self._sent = report.sent
        self._drops = report.drops
        for arrival in report.arrivals:
            receiver = self._counter_and_sender.get(arrival.flow)
            if receiver:
                counter, node = receiver
                self._heard_at[node] = now
                if counter not in draining_counters:
                    counter.count(arrival)

    def _totals(self) -> NDArray[np.uint32]:
        """Return a row for each flow: its number sent, and the opposite flow's counts."""
        rows = [(sent, *_counts_of(flow)) for sent, flow in zip(self._sent, self._incoming, strict=True)]
        return np.array(rows, np.int64).astype(np.uint32)

    def _add_details(self, answer: ProbeReadAnswer) -> None:
        nics = self._plan["nics"]
        tracers = self._tracers
        for nic, counter, disturbed_at in zip(nics, self._counters, self._disturbed_at, strict=True):
            steady = self._reported_at - disturbed_at > _STEADY_SECONDS
            number = nic["number"]
            answer["nics"].append(
                NicReadingJson(
                    number=number,
                    name=nic["name"],
                    address=nic["address"],
                    network=nic["network"],
                    carrier=has_carrier(nic["name"]),
                    steady=steady,
                )
            )
            answer["lines"] += [(peer, number, *line) for peer, line in counter.lines().items()]
        answer["flows"] |= {
            "nic": [nic["number"] for nic in nics for _ in nic["flows"]],
            "peer": [flow["peer"] for flow in self._flows],
            "varying": [int(tracer.varying) for tracer in tracers],
            "assumed": [int(tracer.assumed) for tracer in tracers],
            "their_epoch": [flow.epoch for flow in self._incoming],
            "highest": [flow.highest for flow in self._incoming],
            "hops": [flow.hops for flow in self._incoming],
        }

        # A route lists its hops as indexes into one table of addresses, with -1 for an unknown hop.
        addresses: dict[str, int] = {}
        for tracer in tracers:
            hops = tracer.route
            route = []
            for ttl in range(1, max(hops, default=0) + 1):
                index = addresses.setdefault(hops[ttl], len(addresses)) if ttl in hops else -1
                route.append(index)
            answer["routes"].append(route)
        answer["addresses"] = list(addresses)
