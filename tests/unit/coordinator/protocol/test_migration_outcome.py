"""Asking for a verdict, and the ledger behind the answer."""

from __future__ import annotations

import socket
import threading
from dataclasses import replace
from datetime import timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.node.serving.datagrams import DatagramServer
from cw_snapshot.coordinator.protocol import migration_outcome
from cw_snapshot.coordinator.protocol.migration_outcome import DecidingNode, MigrationOutcome
from cw_snapshot.coordinator.records.jobs.decision_log import DecisionLog

KEY, PATIENT, BRIEF = "ab" * 32, timedelta(seconds=30), timedelta(seconds=0.1)


@pytest.fixture
def decider(tmp_path):
    DecisionLog(tmp_path).open("op", KEY)
    link = socket.socket(type=socket.SOCK_DGRAM)
    link.bind(("127.0.0.1", 0))
    threading.Thread(
        target=DatagramServer(tmp_path, lambda requests: [None] * len(requests))._answer,
        args=(link,),
        daemon=True,
    ).start()
    return DecidingNode("n3", f"127.0.0.1:{link.getsockname()[1]}", KEY)


def test_asking_before_the_verdict_calls_the_move_off(tmp_path, decider):
    assert decider.ask_outcome("op", PATIENT) is MigrationOutcome.ENDED
    assert DecisionLog(tmp_path).write("op", MigrationOutcome.WENT) is MigrationOutcome.ENDED


def test_only_a_signed_question_decides(tmp_path, decider):
    assert replace(decider, key="cd" * 32).ask_outcome("op", BRIEF) is None
    assert decider.ask_outcome("../op", BRIEF) is None
    assert decider.is_reachable("op", PATIENT)
    assert DecisionLog(tmp_path).write("op", MigrationOutcome.WENT) is MigrationOutcome.WENT
    assert decider.ask_outcome("op", PATIENT) is MigrationOutcome.WENT


@settings(max_examples=200, deadline=None, derandomize=True)
@given(st.integers(0, 90), st.integers(0, 90), st.binary(max_size=8))
def test_damaged_questions_get_no_answer(begin, length, instead):
    whole = migration_outcome._signed(KEY, "op", "settle")
    question = whole[:begin] + instead + whole[begin + length :]
    assert bool(
        migration_outcome.answer_datagram(question, lambda _: KEY, lambda _: MigrationOutcome.WENT)
    ) == (question == whole)
