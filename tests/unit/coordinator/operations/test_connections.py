"""Which connection ends that a dump has left out belong to the job."""

from __future__ import annotations

import pytest

from cw_snapshot.coordinator.operations import connections
from cw_snapshot.coordinator.operations.migration.rerouting import Rerouting
from cw_snapshot.snapshot.network.tcp import in_transit, resets
from cw_snapshot.snapshot.network.tcp.in_transit import ConnectionInTransitError, InTransitEnd
from cw_snapshot.snapshot.network.translation.route_records import Flow
from tests.support.coordinator.rerouting import JOB, NODES, tcp

QUEUED = InTransitEnd("10.0.0.2", 80, "10.0.0.1", 5, queued=True, complete=False, empty=False)
CLOSED = InTransitEnd("10.0.0.2", 5, "10.0.0.2", 80, queued=False, complete=False, empty=False)


def test_an_end_is_told_to_the_tree_that_has_its_remote_address() -> None:
    dumps = {
        "n1": {"addresses": ["10.0.0.1"], "unheld": []},
        "n2": {"addresses": ["10.0.0.2"], "unheld": [list(QUEUED)]},
    }
    assert connections.ends_by_participant(dumps) == {"n1": {"unheld": [QUEUED]}}


def test_data_of_a_client_that_has_closed_counts_if_it_came_from_a_node_of_the_job() -> None:
    gone = QUEUED._replace(complete=True)
    others = [QUEUED, gone._replace(empty=True), gone._replace(remote="192.0.2.1")]
    assert connections.of_departed_clients([gone, *others], {"10.0.0.1"}) == [gone]
    assert connections.of_departed_clients([QUEUED, CLOSED], {"10.0.0.1"}) == [QUEUED]


def test_a_move_loses_nothing_within_the_job() -> None:
    move, server = Rerouting(JOB, {"n2": "n3"}, NODES), tcp("10.0.0.2:80", "10.0.0.2:5")
    for end in (QUEUED, CLOSED):
        with pytest.raises(ConnectionInTransitError):
            move.refuse_lost({1: [server]}, [end])
    assert move.refuse_lost({1: [server | {"state": "8"}]}, [CLOSED]) == [], "the FIN has arrived"


def test_a_socket_that_was_left_for_a_dead_node_is_no_peer() -> None:
    move = Rerouting(JOB, {"n2": "n3"}, NODES)
    assert (
        move.refuse_lost({1: [tcp("10.0.0.2:80", "10.0.0.1:5")]}, [CLOSED._replace(remote="10.0.0.9")]) == []
    )


def test_a_closed_socket_with_the_ends_of_a_held_one_is_no_peer() -> None:
    other_client = CLOSED._replace(remote="10.0.0.9")
    held = {Flow("tcp", *CLOSED[:4]), Flow("tcp", *QUEUED[:4])}
    assert in_transit.without_stale([CLOSED, other_client, QUEUED], held) == [other_client, QUEUED]


def test_a_move_names_and_resets_what_leads_outside() -> None:
    move = Rerouting(JOB, {"n2": "n3"}, NODES)
    connecting = tcp("10.0.0.2:7", "192.0.2.1:9") | {"state": "2"}
    sockets = {1: [tcp("10.0.0.2:5", "192.0.2.1:9"), tcp("10.0.0.2:6", "10.0.0.1:9"), connecting]}
    assert move.refuse_lost(sockets, [QUEUED._replace(remote="192.0.2.1")]) == [
        "10.0.0.2:5 -> 192.0.2.1:9",
        "192.0.2.1:5 -> 10.0.0.2:80 waits to be accepted",
    ]
    assert move.routes(1, sockets)["outside"] == [[5, 9]]


def test_a_restore_resets_only_what_has_its_other_end_in_no_tree() -> None:
    client = [tcp("10.0.0.1:5", "10.9.9.9:80"), tcp("10.0.0.1:6", "10.0.0.2:80")]
    assert resets.external_connections([client, [tcp(":::80"), tcp("10.0.0.2:80", "10.0.0.1:5")]]) == [
        [(6, 80)],
        [],
    ]
