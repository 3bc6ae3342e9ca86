"""Which steps are one job, how they find each other after a requeue, and which links refuse them."""

from __future__ import annotations

import mmap
import os
import socket
import subprocess
import sys
from dataclasses import replace
from itertools import permutations

import pytest

from cw_snapshot.coordinator.cluster.slurm_steps import StepLinks, StepSurvey
from cw_snapshot.coordinator.records.commands import digests_of
from cw_snapshot.coordinator.records.slurm import gangs
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.record_parts import ProtectedStep, RequeueCause, StepStartDecision
from cw_snapshot.coordinator.records.slurm.step_matching import match_step
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.coordinator.slurm.node import connections
from cw_snapshot.coordinator.slurm.rules.connected_steps import JobLinks
from cw_snapshot.coordinator.slurm.rules.steps import MissingSteps
from cw_snapshot.snapshot.network.socket_peers import TcpPorts

COMMANDS = ("head", "worker", "submit")


def step(number, command, began, **fields):
    digests = digests_of([command])
    return ProtectedStep(f"job.{number}", str(number), 0, 1, digests, began, began=began, **fields)


def with_gang(numbers=(0, 1, 2)):
    """Return a record whose servers have started 60 s and 30 s before the last step."""
    first, *others = (
        step(number, command, 100 + 30 * place, listens=True, is_called=True)
        for place, (number, command) in enumerate(zip(numbers, COMMANDS, strict=True))
    )
    record = SlurmJobRecord(7, 1000, started=90, steps=[first])
    for new in others:
        gangs.note_regrouping(record, gangs.regrouped(record, record.running[0], [new]))
    return record


def requeued(record):
    record.begin_attempt(record.attempt + 1, 5000, "n1", RequeueCause.PREEMPTION)
    return record


def arrive(record, number, command):
    match_step(record, str(number), 1, digests_of([command]), "")
    gangs.note_arrival(record, str(number), 5001)


def test_a_gangs_ranks_are_its_members_tasks_and_a_missing_member_leaves_it_incomplete():
    def survey(*nodes):
        return StepSurvey([(node, {"rank": rank, "size": len(nodes)}) for rank, node in enumerate(nodes)])

    whole = StepSurvey.of_gang([survey("n2"), survey("n1", "n2")])
    assert (whole.is_complete, whole.nodes) == (True, ["n2", "n1", "n2"])
    for members in ([survey(), survey("n1")], [survey("n1"), survey()]):
        assert not StepSurvey.of_gang(members).is_complete


@pytest.mark.parametrize(
    ("fields", "joins"),
    [({}, True), ({"began": 500}, False), ({"has_hook": True}, False), ({"is_refused": True}, False)],
)
def test_a_step_joins_unless_that_has_a_price_and_then_only_on_evidence(fields, joins):
    record = with_gang()
    new = replace(step(3, "monitor", 170), **fields)
    assert bool(gangs.partner_of(record, new)) is joins
    record.joins["3"] = "job.0"
    assert gangs.partner_of(record, new).id == "job.0"


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_members_resume_together_whatever_numbers_they_get(order):
    record = requeued(with_gang())
    for number, place in enumerate(order):
        assert all(start.id != "job.0" for start in record.starts.values())
        arrive(record, number, COMMANDS[place])
    name = "&".join(str(order.index(place)) for place in range(3))
    assert {key: start.id for key, start in record.starts.items()} == {name: "job.0"}
    record.note_resumed(name)
    assert [member.step for member in record.running[0].members] == name.split("&")


@pytest.mark.parametrize(("is_called", "resumes"), [(True, False), (False, True)])
def test_a_save_before_a_step_could_join_its_servers_costs_the_resume(is_called, resumes):
    record = with_gang()
    for member in record.running[0].members:
        member.is_called = is_called
    gangs.note_missed_member(record, "3", 170)
    assert bool(requeued(record).resumable) is resumes


def test_a_notice_that_ends_nothing_costs_no_later_resume():
    record = with_gang()
    gangs.note_missed_member(record, "3", 170)
    record.forget_preemption()
    assert requeued(record).resumable


def test_a_changed_member_starts_all_anew_with_one_cause():
    record = requeued(with_gang())
    arrive(record, 0, "head")
    arrive(record, 1, "another worker")
    arrive(record, 2, "submit")
    assert {key: start.outcome for key, start in record.starts.items()} == {"0&1": "anew", "2": "anew"}
    assert [saved.id for saved in record.replaced_by("0&1")] == ["job.0"]
    assert not record.starts["2"].why


def test_a_probe_that_gets_a_members_number_costs_nothing():
    record = requeued(with_gang((0, 2, 3)))
    for number, command in enumerate(("head", "status", "status", "status", "worker", "submit")):
        assert str(number) in record.waiting_numbers
        arrive(record, number, command)
        assert not record.replaced_by(str(number))
    assert record.starts["0&4&5"].outcome == "waiting"


def test_only_an_early_listener_starts_afresh_and_without_evidence_only_late():
    record = requeued(with_gang())
    (gang,) = record.resumable
    head, _, last = gang.members
    assert [member.lead for member in gang.members] == [60, 30, 0]
    assert gangs.starts_afresh(record, gang, head, 0)
    assert not gangs.starts_afresh(record, gang, replace(head, listens=False), 1000)
    assert not gangs.starts_afresh(record, gang, last, 1000)
    training = replace(head, is_called=False)
    assert [gangs.starts_afresh(record, gang, training, waited) for waited in (60, 70)] == [False, True]
    arrive(record, 2, "submit")
    assert not gangs.starts_afresh(record, gang, head, 1000)


def test_killed_servers_make_a_start_from_the_top_wait_for_the_next_attempt():
    record = requeued(with_gang())
    record.starts["0&1&2"] = StepStartDecision("waiting", "job.0", has_ended_servers=True)
    record.start_anew("1", "its restore has failed")
    assert record.needs_new_attempt("0&1&2")
    assert not requeued(record).resumable


def test_a_finished_member_leaves_and_the_last_one_is_a_plain_step_again():
    record = with_gang()
    for remaining in ("1&2", "2"):
        (gang,) = record.running
        MissingSteps(ended_ids=[gang.members[0].id]).enter_into(record)
        assert not record.running, "a take would miss a tree"
        assert gangs.has_lost_members(gang)
        gangs.note_regrouping(record, gangs.regrouped(record, gang, []))
        assert [(running.id, running.step) for running in record.running] == [("job.0", remaining)]
    assert len({recorded.id for recorded in record.steps}) == 3
    arrive(requeued(record), 0, "submit")
    assert record.starts["0"].id == "job.0"


def test_the_servers_of_a_failed_trainer_do_not_replace_its_snapshots():
    record = with_gang()
    (gang,) = record.running
    record.note_failure(gang.step)
    MissingSteps(ended_ids=[gang.members[2].id]).enter_into(record)
    assert not gangs.has_lost_members(gang)
    assert [member.state for member in requeued(record).resumable[0].members] == ["unfinished"] * 3


@pytest.mark.parametrize(
    ("links", "evidence"),
    [
        (JobLinks({"0": StepLinks({"c"}), "2": StepLinks({"c"})}), ""),
        (JobLinks({"0": StepLinks(local={"u": "a unix socket"}), "1": StepLinks()}), ""),
        (JobLinks(dict.fromkeys("01", StepLinks(local={"m": "shared memory"}))), "share shared memory"),
        (JobLinks({"0": StepLinks({"c"})}, StepLinks({"c"})), "steps 0 and batch share a TCP connection"),
        (JobLinks({}, StepLinks(listens=True, is_called=True)), "batch script runs a server"),
        (JobLinks({}, StepLinks(listens=True)), ""),
        (JobLinks({"0": StepLinks(listens=True, is_called=True)}, StepLinks(programs={5})), "runs a program"),
        (JobLinks({"0": StepLinks(listens=True)}, StepLinks(programs={5})), ""),
        (JobLinks({"0": StepLinks({"c"}), "4": StepLinks({"c"})}), "steps 0 and 4"),
    ],
)
def test_only_tcp_within_a_gang_is_saved(links, evidence):
    record = with_gang()
    record.reasons["4"] = UnprotectedReason("mpi")
    why = links.why_apart(record, 1000, may_join=True)
    assert (evidence in why, bool(why)) == (True, bool(evidence))


@pytest.mark.parametrize("links", [StepLinks({"c"}), StepLinks(listens=True, is_called=True)])
def test_a_late_step_that_talks_joins_and_is_not_saved_apart_meanwhile(links):
    record = with_gang()
    record.add_step(step(3, "trainer", 900))
    talking = JobLinks({"0": links, "3": StepLinks({"c"})})
    assert [(first.id, second.id) for first, second in talking.late_joiners(record, 905)] == [
        ("job.0", "job.3")
    ]
    assert not talking.why_apart(record, 905, may_join=True)
    assert talking.why_apart(record, 905)
    starting = JobLinks({"0": StepLinks(), "3": StepLinks(listens=True, is_called=True)})
    assert not starting.late_joiners(record, 905), "its own ranks have just met"


def holder(*files):
    program = (
        "import mmap, sys; kept = [mmap.mmap(int(fd), 0) for fd in sys.argv[1:]]; print(); sys.stdin.read()"
    )
    mapped = [str(file) for file in files if isinstance(file, int)]
    fds = [file if isinstance(file, int) else file.fileno() for file in files]
    words = [sys.executable, "-u", "-c", program, *mapped]
    process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=fds)
    process.stdout.readline()
    return process


def links_of(*processes, node="n1"):
    return connections.links_of([process.pid for process in processes], node, TcpPorts.of(os.getpid()))


def test_both_ends_of_a_link_have_one_digest_and_inner_connections_have_none():
    memory = os.memfd_create("weights")
    os.ftruncate(memory, mmap.PAGESIZE)
    ours, theirs = socket.socketpair()
    with (
        ours,
        theirs,
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as server,
        holder(client, ours, memory) as first,
        holder(server, listener, theirs, memory) as second,
    ):
        os.close(memory)
        (digest,) = links_of(first)["connections"]
        assert links_of(second)["connections"] == [digest]
        assert links_of(second, node="n2")["connections"] != [digest]
        assert links_of(first, second)["connections"] == []
        assert links_of(first)["local"] == links_of(second)["local"]
        assert sorted(links_of(first)["local"].values()) == ["a unix socket", "shared memory"]
        assert (links_of(first)["listens"], links_of(second)["ports"]) == (False, [listener.getsockname()[1]])


@pytest.mark.parametrize("closes_first", [0, 1])
def test_a_short_call_leaves_a_trace_of_the_servers_port(closes_first):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        ends = [socket.create_connection(listener.getsockname()), listener.accept()[0]]
        clients_port = ends[0].getsockname()[1]
        ends.pop(closes_first).close()
        ends[0].recv(1)
        ends[0].close()
        called = TcpPorts.of(os.getpid()).called
        assert (listener.getsockname()[1] in called, clients_port in called) == (True, False)
