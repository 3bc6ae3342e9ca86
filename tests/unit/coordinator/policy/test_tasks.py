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

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.policy import subprocesses, tasks
from cw_snapshot.coordinator.policy.config.parser import parse_policy
from cw_snapshot.coordinator.policy.config.rules import JobRules, rules_of
from cw_snapshot.coordinator.policy.jobs.state import REPOSITORY, JobStats, PolicyJobState, PolicyTask
from cw_snapshot.coordinator.policy.metrics import PolicyMetrics
from cw_snapshot.coordinator.policy.schedule.due import RunOutcome, RunReason
from cw_snapshot.coordinator.policy.subprocesses import CommandResult
from cw_snapshot.coordinator.policy.tasks import CommandTaskExecutor

TOOK = {
    "snapshot": "S",
    "pause_seconds": 0.1,
    "durable_seconds": 4.0,
    "pages": {"seen_bytes": 9, "stored_bytes": 3},
}


def refused(code: str, exit_code: int = 4) -> CommandResult:
    return CommandResult(exit_code, {"code": code, "message": "why", "evidence": ["pid 7"]})


class Bench:
    """Real work whose commands end as the test says."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.told: list[str] = []
        self.ran: list[tuple[str, ...]] = []
        self.given: list[Mapping[str, Any] | None] = []
        self.limits: list[tuple[timedelta, str | None]] = []
        self.ends: dict[str, CommandResult] = {}
        self.stats = JobStats()
        monkeypatch.setattr(subprocesses, "run", self._run)
        settings = Settings(Path("/state"), repository="/r", max_pause=timedelta(seconds=7))
        self._executor = CommandTaskExecutor(settings, None, self.told.append)

    async def _run(
        self,
        words: Sequence[str],
        environment: Mapping[str, str],
        limit: timedelta,
        given: Any = None,
        *_: Any,
    ) -> CommandResult:
        if words[0] == subprocesses.CLI_ARGV[0]:
            words = [word for word in words if word not in subprocesses.LOW_PRIORITY_CLI_ARGV]
        assert environment["CW_SNAPSHOT_REPOSITORY"] == "/r"
        self.ran.append(tuple(words))
        self.given.append(given)
        self.environment = environment
        self.limits.append((limit, environment.get("CW_SNAPSHOT_MAX_PAUSE")))
        return self.ends.get(words[-1], self.ends.get(words[0], CommandResult(0, {})))

    def do(
        self, task: PolicyTask = PolicyTask.TAKE, why: RunReason = RunReason.SCHEDULE, **words: Any
    ) -> RunOutcome:
        return asyncio.run(self._executor.execute(task, "a", rules(**words), why, self.stats))


def rules(**words: Any) -> JobRules:
    policy = {"name": "all", "selector": {"job_id": "*"}, "schedule": {"every": "1h"}, **words}
    return rules_of(parse_policy(json.dumps({"version": 1, "policies": [policy]}), Path("p")))["all"]


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Bench:
    return Bench(monkeypatch)


def test_a_warning_of_takes_is_logged_when_it_appears(bench: Bench) -> None:
    warned = {"findings": [{"code": "database", "severity": "warning", "what": "a database"}]}
    for more, count in ((warned, 1), (warned, 1), ({}, 1), (warned, 2)):
        bench.ends["take"] = CommandResult(0, {**TOOK, **more})
        bench.do()
        assert bench.told.count("a: warning: a database") == count


def test_a_policy_says_how_much_its_takes_carry(bench: Bench) -> None:
    bench.ends["take"] = CommandResult(0, TOOK)
    for words, told in (({}, str(32 << 20)), ({"carry_size": "2K"}, "2048"), ({"carry_size": 0}, "0")):
        bench.do(**words)
        assert bench.environment.get("CW_SNAPSHOT_CARRY_SIZE") == told


def test_a_take(bench: Bench) -> None:
    bench.ends["take"] = CommandResult(0, TOOK)
    found = bench.do(
        hooks={"before": ["sync"], "after": [["say", "x"]]},
        retention={"keep_within": "2h"},
        timeout="9m",
        max_pause="2s",
    )
    assert found is RunOutcome.GOOD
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
    assert (bench.stats.newest, bench.stats.pauses, bench.stats.stored_bytes) == ("S", [0.1], 3)


def test_a_take_of_a_job_on_gpus(bench: Bench) -> None:
    bench.ends["take"] = CommandResult(0, TOOK)
    assert bench.do(gpu=True) is RunOutcome.GOOD
    assert bench.ran == [("take", "a", "--json", "--gpu")]


@pytest.mark.parametrize(
    ("ended", "outcome"),
    [
        (refused("store-unreachable", 8), RunOutcome.FAILED),
        (refused("criu-died", 10), RunOutcome.HARMED),
        (refused("busy", 3), RunOutcome.BUSY),
        (refused("gpu-driver-untried", 3), RunOutcome.BUSY),
        (refused("job-ended"), RunOutcome.GONE),
        (refused("job-not-running", 6), RunOutcome.GONE),
        (refused("tree-gone", 6), RunOutcome.GONE),
        (CommandResult(-9, {}), RunOutcome.FAILED),
        (CommandResult(0, {}), RunOutcome.FAILED),
        (CommandResult(4, {}, timed_out=True), RunOutcome.FAILED),
    ],
)
def test_takes_that_fail(bench: Bench, ended: CommandResult, outcome: RunOutcome) -> None:
    bench.ends["take"] = ended
    assert bench.do(hooks={"on_error": ["cry"]}) is outcome
    failed = outcome in (RunOutcome.FAILED, RunOutcome.HARMED)
    assert (("/bin/sh", "-c", "cry") in bench.ran) is failed
    assert bench.stats.failed == ({ended.error: 1} if failed else {})
    assert len(bench.told) == 1


def test_only_failures_after_a_pause_count_as_futile(bench: Bench) -> None:
    for ended in (refused("take-aborted"), refused("store-unreachable", 8), refused("snapshot-lost", 5)):
        bench.ends["take"] = ended
        bench.do()
    assert bench.stats.futile_pauses == 2
    bench.ends["take"] = CommandResult(0, TOOK)
    bench.do()
    assert bench.stats.futile_pauses == 0


@pytest.mark.parametrize(
    ("recoverable", "on_disk", "seconds"), [(1.0, True, 1.0), (3.9, True, 4.0), (1.0, False, 4.0)]
)
def test_a_save_costs_the_time_to_faster_caches(bench: Bench, recoverable, on_disk, seconds) -> None:
    cached = {"recoverable_seconds": recoverable, "caches_keep_saves": on_disk}
    bench.ends["take"] = CommandResult(0, TOOK | cached)
    bench.do()
    cost = bench.stats.save_cost()
    assert (cost.seconds, cost.prefers_caches) == (seconds, seconds < 4)


def test_a_take_that_was_killed_leaves_no_stopped_job(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its guard may have been killed with it."""
    recovered = list[int]()
    monkeypatch.setattr(tasks, "recover_dead_operations", lambda: recovered.append(1))
    for code in (4, -9):
        bench.ends["take"] = CommandResult(code, {})
        bench.do()
    assert recovered == [1]


def test_a_hook_prevents_a_take(bench: Bench) -> None:
    bench.ends["no"] = CommandResult(1, {}, "not now")
    assert bench.do(hooks={"before": ["no"]}) is RunOutcome.FAILED
    assert len(bench.ran) == 1
    assert "not now" in bench.told[0]


def test_whatever_comes_of_it_a_hook_follows_those_before(bench: Bench) -> None:
    """They may have stopped something that has to go on."""
    hooks = {"before": ["quiesce"], "after": ["resume"], "on_error": ["resume anyway"]}
    for ended in (CommandResult(0, TOOK), refused("x"), refused("busy", 3), refused("job-ended")):
        bench.ran = []
        bench.ends["take"] = ended
        bench.do(hooks=hooks)
        assert [words[2] for words in bench.ran if words[0] == "/bin/sh"] == [
            "quiesce",
            "resume" if ended.code == 0 else "resume anyway",
        ]


def test_a_take_after_a_notice_waits_briefly_for_the_end_of_a_step(bench: Bench) -> None:
    bench.ends["take"] = CommandResult(0, TOOK)
    bench.do(why=RunReason.NOTICE)
    assert float(bench.environment["CW_SNAPSHOT_STEP_WAIT"]) == 10
    bench.do()
    assert "CW_SNAPSHOT_STEP_WAIT" not in bench.environment


def test_when_the_job_is_stopped(bench: Bench) -> None:
    bench.ends["take"] = CommandResult(0, TOOK)
    for why, words in ((RunReason.NOTICE, {"after_notice": "stop"}), (RunReason.SCHEDULE, {"after": "stop"})):
        bench.do(why=why, **words)
        assert bench.ran[-1][-1] == "--stop"
        bench.do(why=RunReason.SCHEDULE if why is RunReason.NOTICE else RunReason.NOTICE, **words)
        assert bench.ran[-1][-1] == "--json"


def test_looking_after_snapshots(bench: Bench) -> None:
    words = {"verify": {"every": "1d", "sample": "5%"}, "drill": {"every": "7d", "run_for": "3s"}}
    bench.ends["verify"] = refused("snapshot-not-found", 6)
    assert bench.do(PolicyTask.VERIFY, **words) is RunOutcome.GOOD
    assert not bench.told, "there is nothing yet"
    del bench.ends["verify"]
    assert bench.do(PolicyTask.VERIFY, **words) is RunOutcome.GOOD
    assert bench.ran[-1][:5] == ("verify", "latest:a", "--json", "--sample", "0.05")
    bench.stats.owner = "uid:7"
    assert bench.do(PolicyTask.DRILL, **words) is RunOutcome.GOOD
    assert bench.ran[-1] == ("drill", "latest:a@uid:7", "--json", "--for", "3.000000")
    bench.ends["drill"] = refused("no-room-for-drill", 3)
    assert bench.do(PolicyTask.DRILL, **words) is RunOutcome.FAILED
    assert bench.stats.failed == {"no-room-for-drill": 1}, "that says nothing about the snapshot"
    bench.stats.failed.clear()
    bench.ends["drill"] = refused("no-progress")
    assert bench.do(PolicyTask.DRILL, **words) is RunOutcome.FAILED
    assert bench.stats.failed == {"drill-failed": 1}


def test_pruning(bench: Bench) -> None:
    bench.ends["repo"] = CommandResult(0, {"freed_bytes": 3 << 29})
    assert bench.do(PolicyTask.PRUNE) is RunOutcome.GOOD
    assert bench.ran == [("repo", "prune", "--json", "--scheduled", "--free-after", "7200")]
    assert "1.5 GiB freed" in bench.told[0]
    bench.ends["repo"] = CommandResult(7, {"problems": ["a pack is damaged"]})
    assert bench.do(PolicyTask.PRUNE) is RunOutcome.FAILED
    assert bench.stats.message == "prune: a pack is damaged"


@pytest.mark.parametrize(("freed", "is_failing"), [(0, True), (1, False)])
def test_a_prune_that_may_free_nothing_fails_and_is_in_the_metrics(bench: Bench, freed, is_failing) -> None:
    bench.ends["repo"] = CommandResult(0, {"freed_bytes": freed, "retained": 3})
    assert (bench.do(PolicyTask.PRUNE) is RunOutcome.FAILED) == is_failing
    assert ("refuses to delete 3 objects" in bench.stats.message) == is_failing
    metrics = PolicyMetrics(None)
    metrics.update({REPOSITORY: PolicyJobState(stats=bench.stats)}, set())
    (family,) = (family for family in metrics.collect() if family.name == "cw_snapshot_prune_failing")
    assert family.samples[0].value == is_failing


WEBHOOK = "cw_snapshot.coordinator.policy.webhook"
NOTIFY = {"webhook": "http://x/secret"}


def told(bench: Bench) -> list[tuple[str, str]]:
    """What webhooks were sent, whether that worked or not."""
    given = [g for words, g in zip(bench.ran, bench.given, strict=True) if words == (WEBHOOK,) and g]
    bench.ran, bench.given = [], []
    assert {g["url"] for g in given} <= {"http://x/secret"}
    return [(g["event"]["event"], g["event"]["why"]) for g in given]


def test_others_are_told_when_it_changes(bench: Bench) -> None:
    for ended in (
        CommandResult(0, TOOK),
        refused("x"),
        refused("x"),
        CommandResult(0, TOOK),
        CommandResult(0, TOOK),
    ):
        bench.ends["take"] = ended
        bench.do(notify=NOTIFY)
    assert told(bench) == [("error", "schedule"), ("recovered", "schedule")]
    bench.do(notify={**NOTIFY, "always": True})
    assert told(bench) == [("after", "schedule")]


def test_a_webhook_that_was_not_told_is_told_the_next_time(bench: Bench) -> None:
    bench.ends[WEBHOOK] = CommandResult(1, {}, "HTTP Error 500")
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
    bench.ends["take"] = CommandResult(0, TOOK)
    bench.ends["a"] = refused("store-refuses")  # the end of the words of retention
    bench.do(**words)
    assert told(bench) == [("error", "retention")]
    bench.ends["verify"] = CommandResult(7, {"snapshot": "S", "problems": ["a chunk is damaged"]})
    bench.do(PolicyTask.VERIFY, **words)
    bench.ends["take"] = refused("x")
    bench.do(**words)
    assert told(bench) == [("error", "verify"), ("error", "schedule")]
    assert bench.stats.message == "retention: why; pid 7; verify: a chunk is damaged; take: why; pid 7"
    bench.ends = {"take": CommandResult(0, TOOK), "verify": CommandResult(0, {"snapshot": "S"})}
    bench.do(**words)
    assert told(bench) == [("recovered", "schedule"), ("recovered", "retention")]
    bench.do(PolicyTask.VERIFY, **words)
    assert told(bench) == [("recovered", "verify")]
    assert not bench.stats.message


def test_a_damaged_snapshot_protects_nothing(bench: Bench) -> None:
    """What is safe is what the newest snapshot holds that is good."""
    bench.ends["take"] = CommandResult(0, {**TOOK, "snapshot": "20260102T000000Z-00000000"})
    bench.do()
    bench.stats.begun_at = 1000.0
    words = {"verify": {"every": "1d"}, "drill": {"every": "1d"}}
    for away in (
        refused("store-unreachable", 8),
        refused("repository-not-found", 6),
        CommandResult(4, {}, timed_out=True),
    ):
        bench.ends["verify"] = away
        bench.do(PolicyTask.VERIFY, **words)
    said = {"store-unreachable": 1, "repository-not-found": 1, "timeout": 1}
    assert bench.stats.failed == said, "nothing about the snapshot"
    assert bench.stats.safe_at > 1000
    bench.ends["verify"] = CommandResult(
        7, {"snapshot": "20260102T000000Z-00000000", "problems": ["damaged"]}
    )
    bench.do(PolicyTask.VERIFY, **words)
    assert bench.stats.safe_at == 1000
    bench.ends["verify"] = CommandResult(0, {"snapshot": "20260101T000000Z-00000000"})
    bench.do(PolicyTask.VERIFY, **words)
    assert bench.stats.safe_at == datetime(2026, 1, 1, tzinfo=UTC).timestamp()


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


def post(url: str, limit: timedelta) -> CommandResult:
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


def test_a_take_in_a_save_is_repeated_and_expires_nothing_but_not_for_ever(bench: Bench) -> None:
    warning = {"code": "half-written", "severity": "warning", "what": "a save"}
    bench.ends["take"] = CommandResult(0, {**TOOK, "findings": [warning]})
    assert {bench.do(retention={"keep_last": 1}) for _ in range(5)} == {RunOutcome.IN_SAVE}
    assert {words[0] for words in bench.ran} == {"take"}
    assert bench.do(retention={"keep_last": 1}) is RunOutcome.GOOD
    assert bench.ran[-1][0] != "take"
