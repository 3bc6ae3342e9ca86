"""The cut under all interleavings of ranks, threads and messages."""

from __future__ import annotations

import random
from collections import Counter
from datetime import timedelta
from functools import cache

import pytest

from cw_snapshot.coordinator.protocol.quiesce import (
    QuiesceSearch,
    raise_targets,
    unreached_targets,
)
from cw_snapshot.coordinator.protocol.recreating import arguments_with_ids

COMMS = {"A": (0, 1), "B": (0, 2), "W": (0, 1, 2)}
PROGRAMS = {
    # Ranks are parted by /, their threads by |, the calls of a group by +.
    "overlapping communicators": "A B A / A A / B",
    "1F1B": "A:0:1 A:0:1 A:0:1+A:1:0 A:1:0 A:1:0 / A:0:1 A:1:0+A:0:1 A:1:0+A:0:1 A:1:0",
    "two threads": "A A | B / A A / B",
    "groups": "A+B W / A W:1:2 W / B W:1:2 W",
    "hosts that wait for their GPU": "A sync B A / A A sync / B sync",
}


def ends(key):
    comm, *pair = key.split(":")
    return [COMMS[comm][int(end)] for end in pair] or COMMS[comm]


def behind_anywhere(unit, counts, targets):
    return any(counts[key] < target for key, target in targets)


def behind_on_this(unit, counts, targets):
    return all(counts[key] < dict(targets).get(key, 0) for key in unit)


def search(text, gate=behind_anywhere):
    """How the rounds of a cut can end. The coordinator visits one rank at a time, while all keep running."""
    ranks = range(text.count("/") + 1)
    threads = [(r, t.split()) for r, words in enumerate(text.split("/")) for t in words.split("|")]

    @cache
    def counts(rank, at):
        done = (word for (r, words), n in zip(threads, at, strict=True) if r == rank for word in words[:n])
        return Counter(key for word in done if word[0].isupper() for key in word.split("+"))

    def matched(rank, at):
        return all(counts(r, at)[key] >= n for key, n in counts(rank, at).items() for r in ends(key))

    def moves(at, heard):
        for number, ((rank, words), n) in enumerate(zip(threads, at, strict=True)):
            match words[n : n + 1]:
                case []:
                    may = False
                case ["sync"]:
                    may = matched(rank, at)
                case ["gloo"]:
                    may = all(
                        "gloo" in w[: i + 1] for (_, w), i in zip(threads, at, strict=True) if "gloo" in w
                    )
                case [unit]:
                    may = heard[rank] is None or gate(unit.split("+"), counts(rank, at), heard[rank])
            if may:
                yield (*at[:number], n + 1, *at[number + 1 :])

    def put(row, index, value):
        return (*row[:index], value, *row[index + 1 :])

    nothing = (None,) * len(ranks)
    comms = [[{"id": c, "rank": m.index(r)} for c, m in COMMS.items() if r in m] for r in ranks]
    waiting, seen, outcomes = (
        [((0,) * len(threads), nothing, (frozenset(),) * len(ranks), nothing)],
        set(),
        set(),
    )
    while waiting:
        if (state := waiting.pop()) in seen:
            continue
        seen.add(state)
        at, heard, sent, reports = state
        further = [(to, heard, sent, reports) for to in moves(at, heard)]
        now = tuple(frozenset(counts(r, at).items()) for r in ranks)
        if None in reports:
            waiting += further + [
                (at, put(heard, r, sent[r]), sent, put(reports, r, now[r]))
                for r in ranks
                if reports[r] is None
            ]
            continue
        statuses = [{"counts": dict(reports[r]), "comms": comms[r]} for r in ranks]
        lagging = tuple(
            frozenset(one.items()) for one in unreached_targets(raise_targets({}, statuses), statuses)
        )
        if not any(lagging):
            outcomes.add("cut" if now == reports and all(matched(r, at) for r in ranks) else "wrong")
            waiting += further
        elif not further and now == reports and lagging == heard:
            outcomes.add("stuck")
        else:
            waiting += [*further, (at, heard, lagging, nothing)]
    return outcomes


@pytest.mark.parametrize("name", PROGRAMS)
def test_every_interleaving_ends_in_a_cut(name):
    assert search(PROGRAMS[name]) == {"cut"}


@pytest.mark.parametrize("seed", range(12))
def test_random_programs_with_one_order_of_calls(seed):
    dice, ranks = random.Random(seed), [[], [], []]  # noqa: S311
    for unit in dice.choices([*COMMS, "W:0:1", "W:2:1", "W:0:2+W:2:0"], k=4):
        for rank in ends(unit.partition("+")[0]):
            ranks[rank] += [unit, *["sync"] * (dice.random() < 0.2)]
    assert search("/".join(map(" ".join, ranks))) == {"cut"}


@pytest.mark.parametrize("name", ["overlapping communicators", "1F1B"])
def test_waiting_at_each_communicators_largest_count_would_hang(name):
    program = {"overlapping communicators": "B A / A / B", "1F1B": PROGRAMS["1F1B"]}[name]
    assert "stuck" in search(program, behind_on_this)


def test_ranks_that_wait_by_other_means_can_stick_but_never_cut_wrongly():
    assert search("gloo A B / A / B gloo") == {"cut", "stuck"}


def rounds(cut, now, *ranks):
    """Each rank of communicator A, given as changes to a plain status, on a node of its own."""
    plain = {"pid": 7, "busy": False, "counts": {"A": 3}}
    reports = {
        f"n{r}": {"statuses": [plain | {"comms": [{"id": "A", "rank": r, "size": 2, **own}]} | own]}
        for r, own in enumerate(ranks)
    }
    reply = cut(reports, now)["n1"]
    return {"step": "arm", "values": arguments_with_ids(reply)} if reply["step"] == "arm" else reply


@pytest.fixture
def cut():
    return QuiesceSearch(timedelta(seconds=2), timedelta(seconds=60))


def test_the_steps_of_a_cut(cut):
    assert rounds(cut, 0, {}, {"counts": {}}) == {"step": "target", "values": [{"A": 3}]}
    assert rounds(cut, 1, {}, {"busy": True})["step"] == "target"
    assert rounds(cut, 2, {}, {})["step"] == "prepare"
    assert rounds(cut, 3, {"fresh": "ff"}, {}) == {"step": "arm", "values": [{"A": "ff"}]}


def test_a_rank_that_moves_after_all_have_stood_moves_the_cut(cut):
    assert rounds(cut, 0, {}, {})["step"] == "prepare"
    ahead = {"fresh": "ff", "counts": {"A": 4}}
    assert rounds(cut, 1, ahead, {}) == {"step": "target", "values": [{"A": 4}]}


def test_ranks_that_stick_are_thawed_and_in_the_end_named(cut):
    told = [rounds(cut, now, {}, {"counts": {"A": 2}}) for now in range(38)]
    assert [t["step"] for t in told if t["step"] != "target"] == ["retry"] * 3 + ["fail"]
    assert told[-1]["why"] == ["n1 pid 7 made 2 of 3 calls on communicator A"]


def test_ranks_may_follow_one_that_has_destroyed_their_communicator(cut):
    gone = {"comms": [], "counts": {}}
    assert rounds(cut, 0, gone, {})["values"] == [{}]
    assert rounds(cut, 1, gone, {})["values"] == [{"A": 4}]
    assert rounds(cut, 1.5, gone, gone)["step"] == "arm"


def test_ranks_connect_in_up_only_if_all_can(cut):
    newer = {"connects": True}
    assert rounds(cut, 0, newer | {"fresh": "ff"}, newer)["values"] == [{"connect": 1, "A": "ff"}]
    assert rounds(cut, 1, {"fresh": "ff"}, newer)["values"] == [{"A": "ff"}]


def test_ranks_connect_for_collectives_only_if_all_can(cut):
    able = {"connects": True, "simulates": True}
    first = able | {"fresh": "ff"}
    assert rounds(cut, 0, first, able)["values"] == [{"connect": 2, "A": "ff"}]
    assert rounds(cut, 1, first, {"connects": True})["values"] == [{"connect": 1, "A": "ff"}]
    assert rounds(cut, 2, first, able | {"simulates": False})["values"] == [{"connect": 3, "A": "ff"}]
