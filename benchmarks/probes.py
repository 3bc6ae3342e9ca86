"""How fast fabric probes name a faulty link, whether they ever name a wrong one, and what they cost."""

from __future__ import annotations

import os
import random
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import combinations, islice
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.report import Report, Row, at_most, options_of
from cw_snapshot._system import libc
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.diagnostics.fabric.clocks import one_way_delays, pair_lines
from cw_snapshot.coordinator.diagnostics.fabric.plan import plan_flows, routed_networks
from cw_snapshot.coordinator.diagnostics.fabric.readings import join_readings, opposite_ages
from cw_snapshot.coordinator.diagnostics.fabric.run import probing, turn_on
from cw_snapshot.coordinator.diagnostics.links.rounds import NicUnderTest
from cw_snapshot.coordinator.node.probing.prober import ProberReport, open_receiver
from cw_snapshot.coordinator.node.probing.run import NodeProbeRun
from cw_snapshot.lab import agents, fabric, labs, namespaces
from cw_snapshot.lab.fabric import LabLink
from cw_snapshot.lab.labs import Lab
from tests.support.coordinator.fat_tree import FatTree

RANDOM = random.Random(0)  # noqa: S311


@contextmanager
def lab_of(nodes: int, nics: int, routers: int) -> Iterator[tuple[Lab, Settings, list[str]]]:
    lab = labs.up(f"bench{os.getpid()}", nodes, nics, leaves=routers, spines=routers)[0]
    try:
        fabric.lift_icmp_limit(lab.plan)  # the time to find a fault is measured, not that to learn routes
        with tempfile.TemporaryDirectory() as state:
            names = [node.name for node in lab.plan.members]
            yield lab, Settings(state_dir=Path(state), cluster=lab.cluster_file), names
    finally:
        labs.down(lab.name)


def prober_on(lab: Lab, node: str) -> int:
    (pid,) = (
        pid for pid, name in namespaces.processes([lab.node(node).namespace]).items() if name == "cw-prober"
    )
    return pid


def timed_rows(name: str, results: Sequence[tuple[float, int]], goal: float) -> list[Row]:
    """`results` has for each fault the seconds until it was named, and how many other links were."""
    seconds, notes = [one for one, _ in results], f"{len(results)} faults"
    return [
        at_most(
            f"{name}: named after, worst",
            max(seconds),
            unit="s",
            most=goal,
            notes=f"{notes}; median {np.median(seconds):.1f} s",
        ),
        at_most(f"{name}: wrong links", sum(wrong for _, wrong in results), unit="", most=0),
    ]


def faults(quick: bool) -> Iterator[Row]:
    """Each time counts from the start of a new run, and includes reading the agents."""
    with lab_of(8, 1, 4) as (lab, settings, nodes):
        plan = lab.plan
        cables = [(node.name, node.leaf) for node in plan.members]
        cables += [(leaf, spine) for leaf in plan.routers[:4] for spine in plan.neighbours(leaf)]
        links = [fabric.find_link(plan, *ends) for cable in cables for ends in (cable, cable[::-1])]

        def find(goal: float, fault: dict[str, float], *faulty: LabLink) -> tuple[float, int]:
            for link in faulty:
                fabric.degrade(lab.folder, link, **fault)
            wanted, wrong, begun = (
                {f"{link.source} -> {link.target}" for link in faulty},
                set(),
                time.monotonic(),
            )
            with probing(settings, nodes, "eth", 0, 3 * goal, len) as run:
                while (seconds := time.monotonic() - begun) < 3 * goal:
                    named = {str(one.link) for one in run.verdict().faults}
                    wrong |= named - wanted
                    if wanted <= named:
                        seconds = time.monotonic() - begun
                        break
                    time.sleep(0.3)
            for link in faulty:
                fabric.degrade(lab.folder, link)
            return seconds, len(wrong)

        def some(count: int) -> list[LabLink]:
            return RANDOM.sample(links, count)

        every = some(3) if quick else links
        yield from timed_rows("1 % loss", [find(10, {"loss": 0.01}, link) for link in every], 10)
        yield from timed_rows(
            "a queue of 1 ms", [find(10, {"queue_seconds": 0.001}, link) for link in every], 10
        )
        yield from timed_rows(
            "two links", [find(15, {"loss": 0.01}, *some(2)) for _ in range(1 if quick else 40)], 15
        )
        if not quick:
            upward = [[one for one in links[16:] if one.source == leaf][:3] for leaf in plan.routers[:4]]
            yield from timed_rows(
                "three links up from a leaf", [find(30, {"loss": 0.01}, *three) for three in upward], 30
            )
            between_switches = RANDOM.sample(links[16:], 3)
            yield from timed_rows(
                "0.1 % loss", [find(120, {"loss": 0.001}, one) for one in between_switches], 120
            )


def false_alarms(quick: bool) -> Iterator[Row]:
    """Judge both the whole run and its last 10 s, every 2 s."""
    with lab_of(8, 1, 4) as (lab, settings, nodes), probing(settings, nodes, "eth", 0, 3600, len) as run:

        def watch(what: str, seconds: float) -> Row:
            named, states, end = set(), [], time.monotonic() + seconds
            while time.monotonic() < end:
                time.sleep(1.5)
                for verdict in (run.verdict(), run.verdict(10)):
                    named |= {f"{fault.link}: {fault.evidence}" for fault in verdict.faults}
                    states.append(verdict.state)
            notes = f"{states.count('clear')} of {len(states)} verdicts clear {min(named, default='')}"
            return at_most(f"links named: {what}", len(named), unit="", most=0, notes=notes)

        yield watch("healthy, 20 s" if quick else "healthy, 10 minutes", 20 if quick else 600)
        agent = agents.agent_pid(lab.folder, lab.node("n3")) or sys.exit("no agent")
        # Its socket has room for 25 s.
        for what, pid, seconds in (
            ("agent", agent, 15),
            ("prober, with a full socket", prober_on(lab, "n4"), 40),
        ):
            os.kill(pid, signal.SIGSTOP)
            yield watch(f"a stopped {what}", 3 if quick else seconds)
            os.kill(pid, signal.SIGCONT)
            yield watch("… that goes on", 5)
        fabric.set_cut(lab.plan, lab.folder, fabric.find_link(lab.plan, "leaf1", "spine2"), cut=True)
        yield watch("a link leaves ECMP", 5 if quick else 20)
        os.kill(agent, signal.SIGKILL)
        yield watch("a killed agent", 5)


def clocks(quick: bool) -> Iterator[Row]:
    """A lab has one clock. So the nodes' part runs here, and each timestamp is changed as its node's clock
    would.
    """
    with lab_of(8, 1, 4) as (lab, _, nodes), ExitStack() as made:
        start = time.clock_gettime_ns(time.CLOCK_MONOTONIC_RAW)
        skews = {
            node: (RANDOM.choice((-1, 1)) * 50e6 * RANDOM.random(), RANDOM.uniform(-50e-6, 50e-6))
            for node in nodes
        }
        skews["n1"], skews["n2"] = (50e6, 50e-6), (-50e6, -50e-6)

        def skewed(node: str, true: int) -> int:
            return true and true + round(skews[node][0] + skews[node][1] * (true - start))

        def on(node: str, work: Callable[[], Any]) -> Any:
            with (
                ThreadPoolExecutor(1) as thread,
                Path("/run/netns", lab.node(node).namespace).open() as space,
            ):
                thread.submit(libc.setns, space.fileno()).result()
                return thread.submit(work).result()

        nics = [NicUnderTest(node, "eth0", str(lab.node(node).nics[0].ipv4)) for node in nodes]
        sockets = {
            nic: made.enter_context(on(nic.node, partial(open_receiver, "eth0", nic.ip))) for nic in nics
        }
        ports = {nic: one.getsockname()[1] for nic, one in sockets.items()}
        plans, runs = plan_flows(routed_networks(nics), ports, dict.fromkeys(nics, 1500)), {}
        senders = {flow["id"]: node for node in nodes for flow in plans[node][0]["flows"]}

        def ask(node: str, real: Callable[[bytes], ProberReport], request: bytes) -> ProberReport:
            report = real(request)
            arrivals = [
                one._replace(
                    previous_sent=skewed(senders[one.flow], one.previous_sent),
                    received=skewed(node, one.received),
                )
                for one in report.arrivals
            ]
            return report._replace(arrivals=arrivals)

        for nic in nics:
            plan = {"run": "", "key": "00" * 16, "per_tick": 4, "dscp": 0, "nics": plans[nic.node]}
            runs[nic.node] = run = on(nic.node, partial(NodeProbeRun, plan, [sockets[nic]]))
            run._prober.ask = partial(ask, nic.node, run._prober.ask)
            threading.Thread(target=run.serve).start()
            made.callback(run.stop)
        errors, question = [], {"run": "", "seconds": None, "retrace": [], "ages": None}
        for _ in range(2 if quick else 12):
            time.sleep(5)
            ages = opposite_ages({node: run.read(question) for node, run in runs.items()})
            answers = {node: run.read(question | {"ages": ages[node]}) for node, run in runs.items()}
            flows = join_readings(answers, answers)
            found = one_way_delays(flows, pair_lines(flows)).clocks
            true = [(found[node] - start - offset) / (1 + drift) for node, (offset, drift) in skews.items()]
            errors += [abs(one - other) / 1e3 for one, other in combinations(true, 2)]
    yield at_most("error of clock offsets, median", float(np.median(errors)), unit="µs", most=1)
    yield at_most("error of clock offsets, 99 %", float(np.percentile(errors, 99)), unit="µs", most=5)


def processor(quick: bool) -> Iterator[Row]:
    """Always on, with 8 NICs. System time includes the lab's switches, which Linux charges to the sender."""
    with lab_of(4, 8, 0) as (lab, settings, nodes):
        turn_on(settings, nodes, "eth", 0)
        time.sleep(3)
        pids = [[prober_on(lab, node), agents.agent_pid(lab.folder, lab.node(node))] for node in nodes]

        def ticks() -> Any:
            texts = [[Path(f"/proc/{pid}/stat").read_text() for pid in own] for own in pids]
            return np.array(
                [[text.rpartition(")")[2].split()[11:13] for text in own] for own in texts], float
            )

        before, seconds = ticks(), 15 if quick else 60
        time.sleep(seconds)
        prober, agent = (ticks() - before).mean(axis=0) / os.sysconf("SC_CLK_TCK") / seconds * 100
    yield at_most("user time of the prober", prober[0], unit="%", most=2, notes=f"system: {prober[1]:.1f} %")
    yield Row("user time of its agent", agent[0], "%", notes=f"system: {agent[1]:.1f} %")


def scale(quick: bool) -> Iterator[Row]:
    """A simulated fat tree, at 100 probes a second from each NIC, and 0.001 % lost everywhere."""
    tree = FatTree(16 if quick else 32, per_node=8)
    begun = time.process_time()
    judge = tree.judge()
    joining, results, costs = time.process_time() - begun, [], []
    for link in tree.some_links(5 if quick else 40):
        wrong = 0
        for seconds, counted in enumerate(islice(tree.second_by_second(judge, {link: 0.01}, 1e-5), 60), 1):  # noqa: B007
            begun = time.process_time()
            named = [tree.is_link(fault.link, link) for fault in counted.verdict().faults]
            costs.append(time.process_time() - begun)
            wrong += named.count(False)
            if any(named):
                break
        results.append((seconds, wrong))
    name = f"{len(judge.flows.nics):,} NICs"
    yield from timed_rows(f"{name}, 1 % loss", results, 20)
    yield at_most(
        f"{name}: a verdict, worst", max(costs), unit="s", most=1, notes=f"median {np.median(costs):.2f} s"
    )
    yield Row(f"{name}: joining answers into links", joining, "s", notes=f"{len(judge.table.kinds):,} links")


def main() -> int:
    parts = {part.__name__: part for part in (faults, false_alarms, clocks, processor, scale)}
    parser = options_of(__doc__)
    parser.add_argument("--only", action="append", choices=parts, help="measure only this part")
    options, report = parser.parse_args(), Report("probes")
    for name in options.only or parts:
        report.rows += parts[name](options.quick)
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
