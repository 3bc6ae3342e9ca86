"""What a node makes of the hooks of earlier releases, which live on in jobs and snapshots."""

from __future__ import annotations

import os
from types import SimpleNamespace

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.same_step import answers, hooks
from cw_snapshot.coordinator.records.jobs.local import JobState

OF_56B7C01C = {"rank": 0, "step": 9, "taken_at": 5, "last_stop": 4, "obstacle": "", "replay": ""}
OF_A357BD17 = OF_56B7C01C | {"mirrors": 1, "journal_from": 2, "doubt": "", "why_last_stop": "it saves"}


@pytest.fixture
def hook_status(monkeypatch: pytest.MonkeyPatch) -> dict[str, object]:
    """What the hook of a running tree with one rank answers."""
    status: dict[str, object] = {}
    record = SimpleNamespace(id="job", root_pid=os.getpid(), incarnation=0)
    monkeypatch.setattr(answers, "_view", lambda *_: SimpleNamespace(state=JobState.RUNNING, record=record))
    monkeypatch.setattr(hooks, "ask_hook", lambda pid, _do: status if pid == os.getpid() else {})
    return status


def test_the_oldest_supported_hook_is_ready_for_an_exact_proof(hook_status, tmp_path):
    hook_status |= OF_A357BD17
    answer = answers.status("n1", Settings(state_dir=tmp_path), {"job": "job", "tree": 0})
    assert (answer["obstacle"], answer["journal_from"], "tolerant" in answer) == ("", 2, False)


def test_an_older_hook_is_not_rescued_and_the_reason_has_a_fix(hook_status, tmp_path):
    hook_status |= OF_56B7C01C
    settings = Settings(state_dir=tmp_path)
    obstacle = answers.status("n1", settings, {"job": "job", "tree": 0})["obstacle"]
    assert "56b7c01c" in obstacle and "start the job anew" in obstacle
    rescued = answers.rescue("n1", settings, {"job": "job", "number": 1, "trees": [0], "digests": True})
    assert (rescued["reports"], rescued["problems"]) == ([], [obstacle])


def test_an_older_hooks_unproven_replay_still_refuses_a_take(hook_status):
    hook_status |= OF_56B7C01C | {"replay": "proving"}
    assert [finding.code for finding in hooks.before_take([os.getpid()], plan_only=False)] == [
        hooks.REPLAY_CODE
    ]
