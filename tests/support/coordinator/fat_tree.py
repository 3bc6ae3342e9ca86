"""A simulated fat tree of three tiers, whose nodes answer as agents do. Planning and judging are the real
code.
"""

from dataclasses import replace
from ipaddress import IPv4Address
from itertools import pairwise

import numpy as np

from cw_snapshot.coordinator.diagnostics.fabric.analysis import FabricAnalysis
from cw_snapshot.coordinator.diagnostics.fabric.clocks import pair_lines
from cw_snapshot.coordinator.diagnostics.fabric.links import find_links
from cw_snapshot.coordinator.diagnostics.fabric.plan import plan_flows, routed_networks
from cw_snapshot.coordinator.diagnostics.fabric.readings import join_readings
from cw_snapshot.coordinator.diagnostics.links.rounds import NicUnderTest


class FatTree:
    """Each switch has `width` ports down and as many up, and there are `width` pods.

    :param answers: with what address a switch answers a trace: "port", "switch" or "never".
    :param named: whether the cluster file has the switches' names.
    """

    def __init__(self, width, per_node=1, answers="port", named=True, seed=0):
        self.width, self.random, self._answers = width, np.random.default_rng(seed), answers
        nics = [
            NicUnderTest(
                f"n{at // per_node:05}", f"eth{at % per_node}", f"{IPv4Address(0x0A000000 + 2 * at)}/31"
            )
            for at in range(width**3)
        ]
        self.place = {str(nic): at for at, nic in enumerate(nics)}
        self.plans = plan_flows(
            routed_networks(nics), dict.fromkeys(nics, 1), dict.fromkeys(nics, 1500), seed
        )
        names = {nic["number"]: f"{node}:{nic['name']}" for node, own in self.plans.items() for nic in own}
        self.addresses, self.flows_of, self.routes = {}, {}, {}
        for nic in (nic for own in self.plans.values() for nic in own):
            for flow, choice in zip(
                nic["flows"], self.random.integers(width, size=(len(nic["flows"]), 2)).tolist(), strict=True
            ):
                path = self._path(names[nic["number"]], names[flow["peer"]], *choice)
                self.routes[flow["id"]] = [self._address(*link) for link in pairwise(path[:-1])]
                for link in pairwise(path):
                    self.flows_of.setdefault(link, []).append(flow["id"])
        self.switches = {address: key[-1] for key, address in self.addresses.items()} if named else {}
        self.answers = {node: self._answer(own) for node, own in self.plans.items()}

    def _path(self, source, target, aggregate, core):
        leaves = [self.place[nic] // self.width for nic in (source, target)]
        pods = [leaf // self.width for leaf in leaves]
        middle = [f"agg{pods[0]}.{aggregate}", f"core{aggregate}.{core}", f"agg{pods[1]}.{aggregate}"]
        if leaves[0] == leaves[1]:
            return [source, f"leaf{leaves[0]}", target]
        return [
            source,
            f"leaf{leaves[0]}",
            *middle[: 1 if pods[0] == pods[1] else 3],
            f"leaf{leaves[1]}",
            target,
        ]

    def _address(self, before, switch):
        key = (before, switch) if self._answers == "port" else (switch,)
        if key not in self.addresses:
            self.addresses[key] = str(IPv4Address(0xAC100000 + len(self.addresses)))
        return self.addresses[key]

    def _answer(self, nics):
        flows = [(nic["number"], flow) for nic in nics for flow in nic["flows"]]
        ids, addresses = [flow["id"] for _, flow in flows], {}
        columns = dict.fromkeys(("age", "revision", "varying", "assumed", "lost", "lost_full", "late"), 0)
        columns |= dict.fromkeys(("sent", "recent", "highest", "expected", "timed"), 1000) | {
            "epoch": 1,
            "their_epoch": 1,
        }
        routes = [[addresses.setdefault(hop, len(addresses)) for hop in self.routes[one]] for one in ids]
        return {
            "plan": "",
            "seconds": 1.0,
            "nics": [nic | {"steady": True, "carrier": True} for nic in nics],
            "flows": {name: [value] * len(ids) for name, value in columns.items()}
            | {"id": ids, "nic": [nic for nic, _ in flows], "peer": [flow["peer"] for _, flow in flows]}
            | {"hops": [len(self.routes[one ^ 1]) for one in ids]},
            "addresses": list(addresses),
            "routes": [[] for _ in routes] if self._answers == "never" else routes,
            "lines": [],
            "pod_network": False,
        }

    def judge(self, zones=None, **options):
        flows = join_readings(self.answers, self.answers)
        table = find_links(flows, self.switches, zones or {})
        return FabricAnalysis(flows, table, pair_lines(flows), self.switches, **options)

    def second_by_second(self, judge, losses, background=0.0, rate=100):
        """Yield the judge with the counts of one more second each time.

        :param losses: the share that each faulty link loses, by the names of its ends.
        """
        flows = judge.flows
        passing = np.full(len(flows.ids), 1 - background)
        for link, share in losses.items():
            passing[np.isin(flows.ids, self.flows_of[link])] *= 1 - share
        each, phase = rate / np.bincount(flows.source)[flows.source], self.random.random(len(passing))
        sent = lost = np.zeros(len(passing), np.int64)
        for second in range(1, 1000):
            before, sent = sent, (second * each + phase).astype(np.int64)
            lost = lost + self.random.binomial(sent - before, 1 - passing)
            yield replace(judge, flows=replace(flows, sent=sent, lost=lost, lost_small=lost, timed=sent))

    def some_links(self, count):
        links = list(self.flows_of)
        return [links[at] for at in self.random.choice(len(links), count, replace=False)]

    def is_link(self, found, link):
        """Return whether a link of a verdict is this one. Without names, an end may be any of its
        addresses.
        """
        owners = {address: key[-1] for key, address in self.addresses.items()} if not self.switches else {}
        return (owners.get(found.source, found.source), owners.get(found.target, found.target)) == link
