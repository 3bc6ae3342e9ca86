"""Tracing and judging behind routers that limit "time exceeded" as Linux does."""

from collections import Counter, defaultdict
from itertools import islice

import pytest

from cw_snapshot.coordinator.node.probing.tracing import NicTracer
from tests.support.coordinator.fat_tree import FatTree

ROUTES = [["leaf0", f"spine{at % 4}", f"leaf{1 + at % 3}"] for at in range(60)]


def trace(nic, routes, begin, end):
    """Trace for these seconds, and return how often each TTL was asked for."""
    asked = Counter()
    tokens = defaultdict(lambda: 6.0)
    for flow in nic.flows:
        flow.begin_pass(3)
    for step in range(20 * begin, 20 * end):
        tokens.update({router: min(6, left + 0.05) for router, left in tokens.items()})
        answers = []
        for route, ttl in zip(routes, nic.next_ttls(step / 20, bytes(len(routes))), strict=True):
            asked[ttl] += 1
            answers.append(route[ttl - 1] if ttl and tokens[route[ttl - 1]] >= 1 else None)
            tokens[answers[-1]] -= 1
        nic.note(answers, step / 20)
    return asked


def test_all_routes_become_known_with_few_traces():
    nic = NicTracer(len(ROUTES))
    asked = trace(nic, ROUTES, 0, 20)
    assert [list(flow.route.values()) for flow in nic.flows] == ROUTES
    assert max(asked[1], asked[2], asked[3]) < 300


def test_a_nic_with_two_leaves_shares_no_first_hop():
    routes = [[f"bonded{at % 2}", *route[1:]] for at, route in enumerate(ROUTES)]
    nic = NicTracer(len(routes))
    trace(nic, routes, 0, 40)
    assert [flow.route[1] for flow in nic.flows] == [route[0] for route in routes]


def test_each_flow_answers_for_its_first_hop_although_the_first_answers_agree():
    routes = [[f"bonded{int(at >= 40)}", *route[1:]] for at, route in enumerate(ROUTES)]
    nic = NicTracer(len(routes))
    for begin in range(0, 180, 15):
        trace(nic, routes, begin, begin + 15)
        own = [(flow, route) for flow, route in zip(nic.flows, routes, strict=True) if not flow.assumed]
        assert all(flow.route.get(1, route[0]) == route[0] for flow, route in own)
    assert [flow.route[1] for flow in nic.flows] == [route[0] for route in routes]


def give_first_hop(tree, flows, address, assumed):
    """Let the agents report `address` as the first hop of these flows."""
    for answer in tree.answers.values():
        ids = answer["flows"]["id"]
        answer["addresses"].append(address)
        answer["flows"]["assumed"] = [int(assumed and one in flows) for one in ids]
        for route in (route for one, route in zip(ids, answer["routes"], strict=True) if one in flows):
            route[0] = len(answer["addresses"]) - 1


def verdict_on(tree, link):
    return next(islice(tree.second_by_second(tree.judge(), {link: 0.05}), 60, None)).verdict()


@pytest.mark.parametrize("answers", ["port", "switch"])
def test_an_assumed_first_hop_names_no_leaf(answers):
    tree, link = FatTree(4, answers=answers), ("leaf2", "agg0.1")
    flows = tree.flows_of[link]
    wrong = tree.routes[tree.flows_of["leaf3", "agg0.1"][0]][0]
    give_first_hop(tree, flows, wrong, assumed=True)
    unsure = verdict_on(tree, link)
    assert unsure.state == "unsure" and set(flows) <= set(unsure.suspect_flows)

    give_first_hop(tree, flows[-20:], tree.routes[flows[0]][0], assumed=False)
    for answer in tree.answers.values():
        answer["flows"]["assumed"] = [int(one in flows[:-20]) for one in answer["flows"]["id"]]
    assert [str(fault.link) for fault in verdict_on(tree, link).faults] == ["leaf2 -> agg0.1"]


def test_the_link_of_a_nic_with_two_leaves_names_neither():
    tree, link = FatTree(4), ("n00009:eth0", "leaf2")
    other = tree.routes[tree.flows_of["leaf3", "agg0.1"][0]][0]
    give_first_hop(tree, tree.flows_of[link][:3], other, assumed=False)
    assert [str(fault.link) for fault in verdict_on(tree, link).faults] == ["n00009:eth0 -> ?"]


def test_a_router_that_one_flow_has_left_is_doubted_for_all():
    nic = NicTracer(len(ROUTES))
    trace(nic, ROUTES, 0, 20)
    trace(nic, [[hop.replace("spine0", "spine1") for hop in route] for route in ROUTES], 30, 32)
    assert not any("spine0" in flow.route.values() for flow in nic.flows)


def test_whole_routes_name_a_link_between_switches_but_no_nic():
    tree = FatTree(4)
    for answer in tree.answers.values():
        answer["routes"] = [route[:1] if at % 3 else route for at, route in enumerate(answer["routes"])]

    assert [str(fault.link) for fault in verdict_on(tree, ("agg0.1", "leaf2")).faults] == ["agg0.1 -> leaf2"]
    unsure = verdict_on(tree, ("leaf2", "n00009:eth0"))
    assert unsure.state == "unsure" and "only some traces" in unsure.doubts[0].evidence
