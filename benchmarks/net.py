"""The net plugin between two nodes of a lab with four NICs each: what it carries, and how long a dead link is
felt. Needs iperf3.

Its peers take turns with it: iperf3 on all four links at once, and one TCP connection as NCCL's own transport
uses it. The rows `_2gbit` are with links of 2 Gbit/s: without a limit a link is as fast as the processors.
The rows `rdma_cpu_` are those of rdma_cpu.py.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median, quantiles
from typing import Any

from benchmarks import net_chaos, rdma_cpu
from benchmarks.net_faults import Fault, Faults, Kind
from benchmarks.report import Report, Row, against, at_least, at_most, need_peers, options_of
from cw_snapshot.lab import labs, namespaces
from cw_snapshot.lab.topology import LabTopology
from cw_snapshot.snapshot.gpu.nccl import plugin_control as net_control
from tests.support.build import compile_c

NICS = 4
LARGE, DEPTH = 1 << 20, 4
"""What NCCL sends, and how many at once: two of the eight steps of its buffer of 4 MiB (NCCL 2.30,
src/init.cc and src/include/collectives.h)."""
SMALL = 8192
PORT = 5300
CUT_SECONDS = 0.6
FAILBACK_SECONDS = 2.0


class Bench:
    """The nodes and the programs."""

    def __init__(self, plan: LabTopology, folder: Path, quick: bool) -> None:
        self.plan, self.folder = plan, folder
        self.traffic = net_chaos.build(folder)
        self.peer = compile_c([Path(__file__).parent / "jobs/net_peer.c"], folder / "net_peer", "-O2")
        self.large, self.small = (1200, 4000) if quick else (8000, 20000)

    def _both(self, commands: Sequence[Sequence[str | Path]]) -> list[dict[str, Any]]:
        """One command on each node, until both end."""
        running = [
            subprocess.Popen(
                [*namespaces.command_prefix(node.namespace), *command], stdout=subprocess.PIPE, text=True
            )
            for node, command in zip(self.plan.members, commands, strict=True)
        ]
        return [json.loads(one.communicate()[0]) for one in running]

    def ours(self, size: int, count: int, depth: int = DEPTH) -> list[dict[str, Any]]:
        options = (f"size={size}", f"messages={count}", "check=0", f"depth={depth}")
        ends = net_chaos.start(self.traffic, self.folder, self.plan, *options)
        return [json.loads(end.communicate()[0]) for end in ends]

    def one_connection(self, mode: str, size: int, count: int) -> list[dict[str, Any]]:
        address = str(self.plan.members[0].nics[0].ipv4.ip)
        words = (address, str(PORT), mode, str(size), str(count))
        return self._both([(self.peer, role, *words) for role in ("listen", "connect")])

    def iperf(self, seconds: float) -> tuple[float, float]:
        """GB/s of all links together, and processor seconds per GB at both ends."""
        server, client = (namespaces.command_prefix(node.namespace) for node in self.plan.members)
        ports = list(enumerate(self.plan.members[0].nics))
        servers = [
            subprocess.Popen(
                [*server, "iperf3", "-s", "-1", "-p", str(PORT + 1 + n)], stdout=subprocess.DEVNULL
            )
            for n, _ in ports
        ]
        time.sleep(0.3)
        clients = [
            subprocess.Popen(
                [*client, "iperf3", "-c", str(port.ipv4.ip), "-p", str(PORT + 1 + n), "--bind-dev", port.nic,
                 "-C", "cubic", "-t", str(seconds), "-J"],
                stdout=subprocess.PIPE, text=True,
            )
            for n, port in ports
        ]  # fmt: skip
        ends = [json.loads(one.communicate()[0])["end"] for one in clients]
        for one in servers:
            one.wait()
        carried = sum(end["sum_received"]["bytes"] for end in ends) / 1e9
        percent = sum(
            sum(end["cpu_utilization_percent"][x] for x in ("host_total", "remote_total")) for end in ends
        )
        return carried / seconds, percent / 100 * seconds / carried


def limit_links(plan: LabTopology) -> None:
    """2 Gbit/s each, both ways, for as long as the lab is there."""
    for node in plan.members:
        for port in node.nics:
            limit = f"qdisc replace dev {port.nic} root tbf rate 2gbit burst 1mb latency 20ms"
            namespaces.run([*namespaces.command_prefix(node.namespace), "tc", *limit.split()])


def throughput(bench: Bench, report: Report, rounds: int, suffix: str = "") -> None:
    gigabytes = LARGE * bench.large / 1e9
    ours, cpu, single, single_cpu, wire, wire_cpu = [], [], [], [], [], []
    for _ in range(rounds):
        ends = bench.ours(LARGE, bench.large)
        ours.append(gigabytes / ends[0]["seconds"])
        cpu.append(sum(end["cpu_seconds"] for end in ends) / gigabytes)
        rate, cost = bench.iperf(2)
        wire.append(rate)
        wire_cpu.append(cost)
        ends = bench.one_connection("stream", LARGE, bench.large)
        single.append(gigabytes / ends[0]["seconds"])
        single_cpu.append(sum(end["cpu_seconds"] for end in ends) / gigabytes)
    for name, theirs, peer, least in (
        ("throughput_vs_iperf3", wire, "4 x iperf3", 0.7),
        ("throughput_vs_single_nic", single, "one connection", 2.0),
    ):
        ratio = median(a / b for a, b in zip(ours, theirs, strict=True))
        goal, ok = f"ratio >= {least:g}", ratio >= least
        report.add(Row(name + suffix, median(ours), "GB/s", peer, median(theirs), ratio, goal, ok))
    bound = against("iperf3_vs_single_nic" + suffix, wire, single, unit="GB/s", peer="one connection")
    report.add(replace(bound, notes="the most that four links can bring here"))
    report.add(against("cpu_per_gb" + suffix, cpu, wire_cpu, unit="s", peer="4 x iperf3"))
    report.add(against("cpu_per_gb_vs_single_nic" + suffix, cpu, single_cpu, unit="s", peer="one connection"))


def latency(bench: Bench, report: Report, rounds: int) -> None:
    ours, theirs = [], []
    for _ in range(rounds):
        ours.append(bench.ours(SMALL, bench.small, depth=1)[0]["seconds"] / bench.small * 1e6)
        raw = bench.one_connection("pingpong", SMALL, bench.small)
        theirs.append(raw[0]["seconds"] / bench.small * 1e6)
    report.add(against("latency_8k_vs_pingpong", ours, theirs, unit="µs", peer="raw ping-pong", most=2.5))


def _ended(ends: Sequence[subprocess.Popen[str]]) -> dict[str, Any]:
    """What the receiving end said when both had ended."""
    said = [end.communicate()[0] for end in ends]
    found: dict[str, Any] = json.loads(said[0])
    return found


def gaps(bench: Bench, report: Report, cuts: int) -> None:
    """The longest time without a completion around each cut, less that of a run without one."""
    options = ("size=262144", "rate=800", "check=0")
    quiet = net_chaos.start(bench.traffic, bench.folder, bench.plan, *options, "messages=8000")
    found = _ended(quiet)
    usual = max((ms for _, ms in found["gaps_ms"]), default=20.0)
    for name, kind, most in (("gap_silent_ms", Kind.SILENT, 400), ("gap_carrier_ms", Kind.PULLED, 50)):
        count = int(cuts * 2 * CUT_SECONDS * 800 * 1.3) + 800
        ends = net_chaos.start(bench.traffic, bench.folder, bench.plan, *options, f"messages={count}")
        began = []
        time.sleep(0.5)
        with Faults(bench.plan, (ends[0].pid, ends[1].pid)) as faults:
            for number in range(cuts):
                fault = Fault(kind, number % 2, (number % NICS,), CUT_SECONDS)
                began.append(time.monotonic())
                faults.begin(fault)
                time.sleep(CUT_SECONDS)
                faults.end(fault)
                time.sleep(CUT_SECONDS)
        seen = _ended(ends)["gaps_ms"]
        longest = [
            max((ms for end, ms in seen if at < end < at + 2 * CUT_SECONDS), default=20.0) for at in began
        ]
        report.samples.append({"row": name, "usual": usual, "longest": longest})
        value = max(0.0, quantiles(longest, n=20)[-1] - usual)
        notes = f"p95 of {cuts} cuts, less {usual:.0f} without one; median {median(longest):.0f}"
        report.add(at_most(name, value, unit="ms", most=most, notes=notes))


def failback(bench: Bench, report: Report, rounds: int) -> None:
    """The share of the traffic that three links carry two seconds after they are back, against that before
    they were cut. Shares, because all links together are as fast as the processors."""
    back = (0, 1, 2)
    options = (f"size={LARGE}", "check=0", "messages=1000000000")
    ends = net_chaos.start(bench.traffic, bench.folder, bench.plan, *options)

    def carried() -> list[int]:
        answer = net_control.request(ends[0].pid, "stats")
        assert answer is not None
        return [lane["bytes"] for lane in answer["communicators"][0]["lanes"][:NICS]]

    def share() -> float:
        before = carried()
        time.sleep(1)
        new = [now - then for now, then in zip(carried(), before, strict=True)]
        return sum(new[nic] for nic in back) / sum(new)

    shares = []
    try:
        time.sleep(1)
        with Faults(bench.plan, (ends[0].pid, ends[1].pid)) as faults:
            for number in range(rounds):
                fault = Fault(Kind.SILENT, number % 2, back, 0)
                before = share()
                faults.begin(fault)
                time.sleep(2)
                faults.end(fault)
                time.sleep(FAILBACK_SECONDS)
                shares.append(share() / before)
    finally:
        for end in ends:
            end.kill()
            end.communicate()
    notes = f"of three links, {FAILBACK_SECONDS:g} s after they are back"
    report.add(at_least("failback_share", median(shares), unit="", least=0.9, notes=notes))


def main() -> int:
    parser = options_of(__doc__ or "")
    parser.add_argument("--only-rdma", action="store_true", help="only the rows that need no lab and no root")
    options, report = parser.parse_args(), Report("net")
    if not options.only_rdma:
        need_peers("iperf3")
    rdma_cpu.measure(report, quick=options.quick)
    if options.only_rdma:
        return report.finish(options.json)
    name = f"net{os.getpid()}"
    lab, _ = labs.up(name, 2, NICS)
    try:
        with tempfile.TemporaryDirectory() as folder:
            bench = Bench(lab.plan, Path(folder), options.quick)
            throughput(bench, report, 2 if options.quick else 7)
            latency(bench, report, 2 if options.quick else 7)
            gaps(bench, report, 4 if options.quick else 50)
            failback(bench, report, 2 if options.quick else 7)
            limit_links(lab.plan)
            bench.large //= 4
            throughput(bench, report, 1 if options.quick else 5, "_2gbit")
    finally:
        labs.down(name)
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
