"""The caches of the second release and today's, with either as the coordinator."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import pytest

from cw_snapshot.lab import labs, namespaces
from tests.release.installation import TODAY, Command, Installation
from tests.release.scenario import NODES
from tests.support.engine import Engine, eventually
from tests.support.lab.caches import restore_newest, store_away
from tests.support.release.upgrade import COUNTER, assert_counts_on, restart_agent

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow]


def take(cw: Command, lab: labs.Lab, schema: int) -> str:
    taken = cw("take", "train")
    assert taken["recoverable_seconds"], taken["notes"]
    pins = [json.loads(pin.read_text()) for pin in lab.folder.glob("nodes/*/cache/train/*/pin.json")]
    assert [pin["schema"] for pin in pins] == [f"cw-snapshot/cache-pin/{schema}"] * 2
    return str(taken["snapshot"])


def kill_job(lab: labs.Lab) -> None:
    def programs() -> dict[int, str]:
        return namespaces.processes([node.namespace for node in lab.plan.members])

    for pid, name in programs().items():
        if name == "cw-init":
            os.kill(pid, signal.SIGKILL)
    eventually("the job is gone", lambda: "perl" not in programs().values())


def test_caches_serve_throughout_a_rolling_upgrade(
    engine: Engine, lasting: Path, second: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def assert_recovers(snapshot: str) -> None:
        kill_job(lab)
        with store_away(engine):
            assert restore_newest(engine, "n2", "n1")["snapshot"] == snapshot
        assert_counts_on(engine, 2)

    before, today = Command(Installation(lasting, second).python, engine), Command(TODAY, engine)
    before.new_repository()
    engine.environment["CW_SNAPSHOT_CACHE_SIZE"] = "1G"
    monkeypatch.setenv("CW_SNAPSHOT_CACHE_SIZE", "1G")
    with before.lab() as lab:
        before("run", "--job-id", "train", *NODES, "--", *COUNTER)
        assert_counts_on(engine, 2)
        engine.environment["CW_SNAPSHOT_UPLOADS"] = "3"
        take(today, lab, 1)
        of_the_release = take(before, lab, 1)
        restart_agent(lab, "n1")
        assert_recovers(of_the_release)
        assert_recovers(take(today, lab, 1))
        restart_agent(lab, "n2")
        assert_recovers(take(today, lab, 2))
        assert_recovers(take(before, lab, 1))
