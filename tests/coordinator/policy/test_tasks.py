"""What the runner makes of how its commands end."""

from __future__ import annotations

import asyncio
import json
import os
import socketserver
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.policy import subprocesses, tasks
from cw_snapshot.coordinator.policy.config.parser import parse_policy
from cw_snapshot.coordinator.policy.config.rules import Rules, rules_of
from cw_snapshot.coordinator.policy.jobs.state import Story, Task
from cw_snapshot.coordinator.policy.schedule.due import Outcome, Why
from cw_snapshot.coordinator.policy.subprocesses import Ended
from cw_snapshot.coordinator.policy.tasks import RealWork
from cw_snapshot.coordinator.settings import Settings

TOOK = {
    "snapshot": "S",
    "pause_seconds": 0.1,
    "durable_seconds": 4.0,
    "pages": {"seen_bytes": 9, "stored_bytes": 3},
}


def refused(code: str, exit_code: int = 4) -> Ended:
    return Ended(exit_code, {"code": code, "message": "why", "evidence": ["pid 7"]})


class Bench:
    """Real work whose commands end as the test says."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.told: list[str] = []
        self.ran: list[tuple[str, ...]] = []
        self.given: list[Mapping[str, Any] | None] = []
        self.limits: list[tuple[timedelta, str | None]] = []
        self.ends: dict[str, Ended] = {}
        self.story = Story()
        monkeypatch.setattr(subprocesses, "run", self._run)
        settings = Settings(Path("/state"), repository="/r", max_pause=timedelta(seconds=7))
        self._work = RealWork(settings, None, self.told.append)

    async def _run(
        self,
        words: Sequence[str],
        environment: Mapping[str, str],
        limit: timedelta,
        given: Any = None,
        *_: Any,
    ) -> Ended:
        if words[0] == subprocesses.OURS[0]:
            words = [word for word in words if word not in subprocesses.PATIENT]
        assert environment["CW_SNAPSHOT_REPOSITORY"] == "/r"
        self.ran.append(tuple(words))
        self.given.append(given)
        self.environment = environment
        self.limits.append((limit, environment.get("CW_SNAPSHOT_MAX_PAUSE")))
        return self.ends.get(words[-1], self.ends.get(words[0], Ended(0, {})))

    def do(self, task: Task = Task.TAKE, why: Why = Why.SCHEDULE, **words: Any) -> Outcome:
        return asyncio.run(self._work.do(task, "a", rules(**words), why, self.story))


def rules(**words: Any) -> Rules:
    policy = {"name": "all", "selector": {"job_id": "*"}, "schedule": {"every": "1h"}, **words}
    return rules_of(parse_policy(json.dumps({"version": 1, "policies": [policy]}), Path("p")))["all"]


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Bench:
    return Bench(monkeypatch)


def test_a_warning_of_takes_is_logged_when_it_appears(bench: Bench) -> None:
    warned = {"findings": [{"code": "database", "severity": "warning", "what": "a database"}]}
    for more, count in ((warned, 1), (warned, 1), ({}, 1), (warned, 2)):
        bench.ends["take"] = Ended(0, {**TOOK, **more})
        bench.do()
        assert bench.told.count("a: warning: a database") == count


def test_a_policy_says_how_much_its_takes_carry(bench: Bench) -> None:
    bench.ends["take"] = Ended(0, TOOK)
    for words, told in (({}, str(32 << 20)), ({"carry_size": "2K"}, "2048"), ({"carry_size": 0}, "0")):
        bench.do(**words)
        assert bench.environment.get("CW_SNAPSHOT_CARRY_SIZE") == told


def test_a_take(bench: Bench) -> None:
    bench.ends["take"] = Ended(0, TOOK)
    found = bench.do(
        hooks={"before": ["sync"], "after": [["say", "x"]]},
        retention={"keep_within": "2h"},
        timeout="9m",
        max_pause="2s",
    )
    assert found is Outcome.GOOD
    assert bench.ran == [
        ("/bin/sh", "-c", "sync"),
        ("take", "a", "--json"),
        ("say", "x"),
        ("cw_snapshot.coordinator.policy.keeping", "a"),
    ]
    assert bench.limits[1] == (timedelta(minutes=9), "2.000000")
    assert bench.given[2] is not None
    assert (bench.given[2]["event"], bench.given[2]["take"]) == ("after", TOOK)
    assert bench.given[3] is not None
    assert bench.given[3]["retention"]["keep_within"] == 7200
    assert (bench.story.newest, bench.story.pauses, bench.story.stored_bytes) == ("S", [0.1], 3)


def test_a_take_of_a_job_on_gpus(bench: Bench) -> None:
    bench.ends["take"] = Ended(0, TOOK)
    assert bench.do(gpu=True) is Outcome.GOOD
    assert bench.ran == [("take", "a", "--json", "--gpu")]


@pytest.mark.parametrize(
    ("ended", "outcome"),
    [
        (refused("store-unreachable", 8), Outcome.FAILED),
        (refused("criu-died", 10), Outcome.HARMED),
        (refused("busy", 3), Outcome.BUSY),
        (refused("job-ended"), Outcome.GONE),
        (refused("job-not-running", 6), Outcome.GONE),
        (refused("tree-gone", 6), Outcome.GONE),
        (Ended(-9, {}), Outcome.FAILED),
        (Ended(0, {}), Outcome.FAILED),
        (Ended(4, {}, timed_out=True), Outcome.FAILED),
    ],
)
def test_takes_that_fail(bench: Bench, ended: Ended, outcome: Outcome) -> None:
    bench.ends["take"] = ended
    assert bench.do(hooks={"on_error": ["cry"]}) is outcome
    failed = outcome in (Outcome.FAILED, Outcome.HARMED)
    assert (("/bin/sh", "-c", "cry") in bench.ran) is failed
    assert bench.story.failed == ({ended.error: 1} if failed else {})
    assert len(bench.told) == 1


def test_a_take_that_was_killed_leaves_no_stopped_job(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its guard may have been killed with it."""
    recovered = list[int]()
    monkeypatch.setattr(tasks, "recover_dead_operations", lambda: recovered.append(1))
    for code in (4, -9):
        bench.ends["take"] = Ended(code, {})
        bench.do()
    assert recovered == [1]


def test_a_hook_prevents_a_take(bench: Bench) -> None:
    bench.ends["no"] = Ended(1, {}, "not now")
    assert bench.do(hooks={"before": ["no"]}) is Outcome.FAILED
    assert len(bench.ran) == 1
    assert "not now" in bench.told[0]


def test_whatever_comes_of_it_a_hook_follows_those_before(bench: Bench) -> None:
    """They may have stopped something that has to go on."""
    hooks = {"before": ["quiesce"], "after": ["resume"], "on_error": ["resume anyway"]}
    for ended in (Ended(0, TOOK), refused("x"), refused("busy", 3), refused("job-ended")):
        bench.ran = []
        bench.ends["take"] = ended
        bench.do(hooks=hooks)
        assert [words[2] for words in bench.ran if words[0] == "/bin/sh"] == [
            "quiesce",
            "resume" if ended.code == 0 else "resume anyway",
        ]


def test_when_the_job_is_stopped(bench: Bench) -> None:
    bench.ends["take"] = Ended(0, TOOK)
    for why, words in ((Why.NOTICE, {"after_notice": "stop"}), (Why.SCHEDULE, {"after": "stop"})):
        bench.do(why=why, **words)
        assert bench.ran[-1][-1] == "--stop"
        bench.do(why=Why.SCHEDULE if why is Why.NOTICE else Why.NOTICE, **words)
        assert bench.ran[-1][-1] == "--json"


def test_looking_after_snapshots(bench: Bench) -> None:
    words = {"verify": {"every": "1d", "sample": "5%"}, "drill": {"every": "7d", "run_for": "3s"}}
    bench.ends["verify"] = refused("snapshot-not-found", 6)
    assert bench.do(Task.VERIFY, **words) is Outcome.GOOD
    assert not bench.told, "there is nothing yet"
    del bench.ends["verify"]
    assert bench.do(Task.VERIFY, **words) is Outcome.GOOD
    assert bench.ran[-1][:5] == ("verify", "latest:a", "--json", "--sample", "0.05")
    bench.story.owner = "uid:7"
    assert bench.do(Task.DRILL, **words) is Outcome.GOOD
    assert bench.ran[-1] == ("drill", "latest:a@uid:7", "--json", "--for", "3.000000")
    bench.ends["drill"] = refused("no-room-for-drill", 3)
    assert bench.do(Task.DRILL, **words) is Outcome.FAILED
    assert bench.story.failed == {"no-room-for-drill": 1}, "that says nothing about the snapshot"
    bench.story.failed.clear()
    bench.ends["drill"] = refused("no-progress")
    assert bench.do(Task.DRILL, **words) is Outcome.FAILED
    assert bench.story.failed == {"drill-failed": 1}


def test_pruning(bench: Bench) -> None:
    bench.ends["repo"] = Ended(0, {"freed_bytes": 3 << 29})
    assert bench.do(Task.PRUNE) is Outcome.GOOD
    assert bench.ran == [("repo", "prune", "--json")]
    assert "1.5 GiB freed" in bench.told[0]
    bench.ends["repo"] = Ended(7, {"problems": ["a pack is damaged"]})
    assert bench.do(Task.PRUNE) is Outcome.FAILED
    assert bench.story.message == "prune: a pack is damaged"


WEBHOOK = "cw_snapshot.coordinator.policy.webhook"
NOTIFY = {"webhook": "http://x/secret"}


def told(bench: Bench) -> list[tuple[str, str]]:
    """What webhooks were sent, whether that worked or not."""
    given = [g for words, g in zip(bench.ran, bench.given, strict=True) if words == (WEBHOOK,) and g]
    bench.ran, bench.given = [], []
    assert {g["url"] for g in given} <= {"http://x/secret"}
    return [(g["event"]["event"], g["event"]["why"]) for g in given]


def test_others_are_told_when_it_changes(bench: Bench) -> None:
    for ended in (Ended(0, TOOK), refused("x"), refused("x"), Ended(0, TOOK), Ended(0, TOOK)):
        bench.ends["take"] = ended
        bench.do(notify=NOTIFY)
    assert told(bench) == [("error", "schedule"), ("recovered", "schedule")]
    bench.do(notify={**NOTIFY, "always": True})
    assert told(bench) == [("after", "schedule")]


def test_a_webhook_that_was_not_told_is_told_the_next_time(bench: Bench) -> None:
    bench.ends[WEBHOOK] = Ended(1, {}, "HTTP Error 500")
    bench.ends["take"] = refused("x")
    bench.do(notify=NOTIFY)
    assert "HTTP Error 500" in bench.told[-1]
    del bench.ends[WEBHOOK]
    bench.do(notify=NOTIFY)
    bench.do(notify=NOTIFY)
    assert told(bench) == [("error", "schedule")] * 2


def test_takes_that_fail_are_told_whatever_else_does(bench: Bench) -> None:
    """A retention or a verification that fails hides no take that does, and is not made good by one."""
    words = {"notify": NOTIFY, "retention": {"keep_last": 1}, "verify": {"every": "1d"}}
    bench.ends["take"] = Ended(0, TOOK)
    bench.ends["a"] = refused("store-refuses")  # the end of the words of retention
    bench.do(**words)
    assert told(bench) == [("error", "retention")]
    bench.ends["verify"] = Ended(7, {"snapshot": "S", "problems": ["a chunk is damaged"]})
    bench.do(Task.VERIFY, **words)
    bench.ends["take"] = refused("x")
    bench.do(**words)
    assert told(bench) == [("error", "verify"), ("error", "schedule")]
    assert bench.story.message == "retention: why; pid 7; verify: a chunk is damaged; take: why; pid 7"
    bench.ends = {"take": Ended(0, TOOK), "verify": Ended(0, {"snapshot": "S"})}
    bench.do(**words)
    assert told(bench) == [("recovered", "schedule"), ("recovered", "retention")]
    bench.do(Task.VERIFY, **words)
    assert told(bench) == [("recovered", "verify")]
    assert not bench.story.message


def test_a_damaged_snapshot_protects_nothing(bench: Bench) -> None:
    """What is safe is what the newest snapshot holds that is good."""
    bench.ends["take"] = Ended(0, {**TOOK, "snapshot": "20260102T000000Z-00000000"})
    bench.do()
    bench.story.begun_at = 1000.0
    words = {"verify": {"every": "1d"}, "drill": {"every": "1d"}}
    for away in (
        refused("store-unreachable", 8),
        refused("repository-not-found", 6),
        Ended(4, {}, timed_out=True),
    ):
        bench.ends["verify"] = away
        bench.do(Task.VERIFY, **words)
    said = {"store-unreachable": 1, "repository-not-found": 1, "timeout": 1}
    assert bench.story.failed == said, "nothing about the snapshot"
    assert bench.story.safe_at > 1000
    bench.ends["verify"] = Ended(7, {"snapshot": "20260102T000000Z-00000000", "problems": ["damaged"]})
    bench.do(Task.VERIFY, **words)
    assert bench.story.safe_at == 1000
    bench.ends["verify"] = Ended(0, {"snapshot": "20260101T000000Z-00000000"})
    bench.do(Task.VERIFY, **words)
    assert bench.story.safe_at == datetime(2026, 1, 1, tzinfo=UTC).timestamp()


@contextmanager
def server(answer: bytes) -> Iterator[tuple[str, Callable[[], bytes]]]:
    """An address where each POST gets this answer, and then nothing; and what came there."""
    came = bytearray()
    ended = threading.Event()

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            while line := self.rfile.readline().strip():
                if line.lower().startswith(b"content-length:"):
                    length = int(line.split()[1])
            came.extend(self.rfile.read(length))
            self.wfile.write(answer)
            if not answer:
                ended.wait()

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as listening:
        thread = threading.Thread(target=listening.serve_forever, daemon=True)
        thread.start()
        yield f"http://127.0.0.1:{listening.server_address[1]}/x", lambda: bytes(came)
        ended.set()
        listening.shutdown()
        thread.join()


def post(url: str, limit: timedelta) -> Ended:
    words = [sys.executable, "-I", "-m", WEBHOOK]
    return asyncio.run(
        subprocesses.run(words, dict(os.environ), limit, {"url": url, "event": {"event": "after"}})
    )


def test_a_webhook() -> None:
    minute = timedelta(minutes=1)
    with server(b"HTTP/1.0 204 Fine\r\n\r\n") as (url, came):
        assert post(url, minute).code == 0
        assert json.loads(came()) == {"event": "after"}
    with server(b"HTTP/1.0 500 Full\r\n\r\n") as (url, _):
        assert post(url, minute).message == "HTTPError: HTTP Error 500: Full"
    assert "refused" in post(url, minute).message
    with server(b"") as (url, _):
        assert post(url, timedelta(seconds=2)).timed_out
