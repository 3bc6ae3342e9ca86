"""The coordinator's choice between keeping and destroying a job's communicators."""

from __future__ import annotations

from datetime import timedelta

from cw_snapshot.coordinator.protocol.quiesce import QuiesceSearch
from cw_snapshot.snapshot.gpu.nccl.control import GRAPHS

COMM = "0123456789abcdef"
FRESH = "00" * 128


def rank(number, obstacle, refusals=()):
    """A rank at the quiesce point. Without an obstacle, not even an empty one, it has not asked to keep."""
    comm = {"id": COMM, "rank": number, "size": 2, "fresh": FRESH}
    status = {"pid": 10 + number, "busy": False, "comms": [comm], "counts": {}, "refusals": list(refusals)}
    return status if obstacle is None else {**status, "keep": {"obstacle": obstacle}}


def decide(first, second):
    search = QuiesceSearch(timedelta(seconds=2), timedelta(seconds=60))
    return search({"n1": {"statuses": [first]}, "n2": {"statuses": [second]}}, 0)


def test_all_keep_under_one_number_that_is_new_for_each_take():
    replies = decide(rank(0, "", [GRAPHS]), rank(1, ""))
    [arguments] = replies["n1"]["values"]
    assert replies == {node: {"step": "arm", "values": [arguments]} for node in ("n1", "n2")}
    assert list(arguments) == ["keep", "comms"] and arguments["comms"] == 1
    assert decide(rank(0, ""), rank(1, ""))["n1"]["values"][0]["keep"] != arguments["keep"]


def test_one_obstacle_makes_all_destroy_with_one_warning():
    replies = decide(rank(0, ""), rank(1, "an old driver"))
    assert replies["n1"] == {
        "step": "arm",
        "values": [{COMM: ""}],
        "ids": {COMM: FRESH},
        "not_kept": ["n2 pid 11: an old driver"],
    }
    assert replies["n2"] == {"step": "arm", "values": [{COMM: ""}], "ids": {COMM: FRESH}}


def test_graphs_on_one_node_and_a_rank_without_the_option_on_another_refuse():
    replies = decide(rank(0, "", [GRAPHS]), rank(1, None))
    assert {reply["step"] for reply in replies.values()} == {"refuse"}
    assert replies["n1"]["why"][0].startswith("n2 pid 11: it was started without --keep-communicators")


def test_a_job_without_the_option_gets_no_warning():
    assert decide(rank(0, None), rank(1, None))["n1"] == {
        "step": "arm",
        "values": [{COMM: ""}],
        "ids": {COMM: FRESH},
    }
