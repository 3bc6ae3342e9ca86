"""When a policy recovers or moves a job, and when it must not."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import asdict, replace
from datetime import UTC, datetime, timedelta
from itertools import count, pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.cluster.agents import NoClusterError
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.diagnostics.links.stragglers import Straggler
from cw_snapshot.coordinator.policy.config.parser import PolicyFileError, parse_policy
from cw_snapshot.coordinator.policy.healing import healer
from cw_snapshot.coordinator.policy.healing.decisions import HealingState
from cw_snapshot.coordinator.policy.healing.health_checker import HealthChecker
from cw_snapshot.coordinator.policy.healing.health_issues import issues_from_command
from cw_snapshot.coordinator.policy.healing.liveness import Liveness
from cw_snapshot.coordinator.policy.healing.state_store import HealingStateStore
from cw_snapshot.coordinator.policy.jobs.discovery import healable_jobs
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.policy.subprocesses import CommandResult
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.directory import make_private_dir
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore, OpenMigration
from cw_snapshot.storage.errors import RepositoryNotFoundError, StoreError, StoreUnreachableError
from tests.support.coordinator.scripted_agents import preparing
from tests.support.coordinator.ward import RECOVERED, Ward, rules_with

STEP = st.tuples(
    st.sampled_from([10, 60, 400, 1700]),
    st.sets(st.sampled_from("abcdefghij"), max_size=5),
    st.booleans(),
    st.sampled_from(["ok", "move-aborted", "busy", "killed"]),
    st.sampled_from(["", "", "restart", "upset"]),
)


@settings(max_examples=40, deadline=None, derandomize=True)
@given(st.integers(0, 3), st.sampled_from([0, 300]), st.booleans(), st.lists(STEP, min_size=12, max_size=25))
def test_flapping_never_exceeds_the_budget(budget: int, cool: int, boots: bool, steps: list[Any]) -> None:
    """The ward itself checks that no spare is sick."""
    with TemporaryDirectory() as folder:
        ward = Ward(Path(folder), f"migrate: {{on: [nic], per_hour: {budget}, cool_down: {cool}}}")
        for seconds, sick, follows, result, trouble in steps:
            ward.sick, ward.result = sick | set(ward.job.nodes[:follows]), result
            if trouble == "upset" and boots:
                ward.booted = ward.time - 1
            elif trouble == "upset":
                ward.clock_error += 7200
            if trouble:
                ward.restart()
            ward.wait(seconds)
        times = [at for at, _ in ward.commands]
        assert all(sum(at <= other < at + 3600 for other in times) <= budget for at in times)
        assert all(later - at >= cool for at, later in pairwise(times))
        ward.sick, ward.result = {ward.job.nodes[0]}, "ok"
        ward.wait(3600)
        assert len(ward.commands) - len(times) == bool(budget), "the budget comes back"


@pytest.fixture
def ward(tmp_path: Path) -> Ward:
    made = Ward(tmp_path)
    made.wait()
    return made


def test_waits_for_a_healthy_spare_and_does_not_go_back(tmp_path: Path) -> None:
    ward = Ward(tmp_path, "migrate: {on: [nic], cool_down: 0}, spares: [a, c]")
    for sick in ("ac", "a", "c"):
        ward.sick = set(sick)
        ward.wait(times=3)
    assert ward.events() == ["no-spares", "healed", "no-spares"]
    for evidence in ("c is sick: it flaps", "migrating a -> c: a (nic): it flaps", "a was found sick"):
        assert evidence in "\n".join(ward.log)


def test_no_move_that_cannot_be_counted(ward: Ward) -> None:
    shutil.rmtree(ward.folder / "policy")
    (ward.folder / "policy").touch()
    ward.sick = {"a"}
    ward.wait(times=3)
    ward.dead = {"b"}
    ward.result = "restore-aborted"
    ward.wait()
    assert [words[0] for _, words in ward.commands] == ["recover"]


@pytest.mark.parametrize("ended", [False, True])
def test_a_fatal_fault_is_only_reported(ward: Ward, ended: bool) -> None:
    ward.sick, ward.fatal, ward.ended, ward.failed = {"a"}, True, ended, ended
    ward.wait(times=3)
    assert (ward.commands, ward.events()) == ([], ["gpu-failed"])


def test_a_slow_rank_moves_once_and_only_if_it_stays_slow(ward: Ward) -> None:
    slow = Straggler("rank", "b", 1)
    for straggler in (
        slow,
        slow,
        Straggler("none"),
        *[Straggler("link")] * 3,
        slow,
        Straggler("unknown"),
        slow,
        slow,
    ):
        assert not ward.commands
        ward.verdict = straggler
        ward.wait()
    assert ward.job.nodes == ["a", "c"]
    ward.verdict = Straggler("rank", "c", 1)
    ward.wait(500, times=10)
    assert ward.events() == ["healed", "slow-again"]


@pytest.mark.parametrize("result", ["restore-aborted", "killed", "ok"])
def test_tries_are_limited_across_restarts(ward: Ward, result: str) -> None:
    ward.result = result
    for _ in range(6):
        ward.restart()
        ward.dead.add(ward.job.nodes[1])
        ward.wait()
    assert (len(ward.commands), ward.events()) == (3, ["out-of-tries"])


def test_a_job_that_stays_up_gets_its_tries_back(ward: Ward) -> None:
    ward.sick = {"c"}
    for _ in range(5):
        ward.dead.add(ward.job.nodes[1])
        ward.wait(601, times=2)
    assert ward.events() == ["healed"] * 5


def test_waiting_for_proof_costs_no_try(ward: Ward) -> None:
    ward.dead = {"b"}
    for result in ("busy", "death-unproven", "ok"):
        ward.result = result
        ward.wait(1000, times=5)
    assert ward.events() == ["death-unproven", "healed"]


@pytest.mark.parametrize("error", [StoreError, StoreUnreachableError, RepositoryNotFoundError])
def test_waiting_for_the_store_costs_no_try(ward: Ward, error: Any) -> None:
    ward.dead, code = {"b"}, error(store="s", what="away").code
    for result in (code, "ok"):
        ward.result = result
        ward.wait(times=5)
    assert ward.events() == [code, "healed"]


@pytest.mark.parametrize("past", ["never seen", "ended", "unwatched for long"])
def test_old_jobs_stay_down(tmp_path: Path, past: str) -> None:
    ward = Ward(tmp_path)
    if past != "never seen":
        ward.wait()
        ward.ended = past == "ended"
        ward.wait()
    ward.restart()
    ward.dead = {"b"}
    ward.wait(5000 if past == "unwatched for long" else 10, times=3)
    assert not ward.commands
    assert "not-watched" in ward.log[-1]


def test_the_successor_of_a_watched_incarnation_is_healed(ward: Ward) -> None:
    """A user's `recover` has recorded it, and was killed."""
    ward.job = replace(ward.job, incarnation=1, should_run=True)
    ward.dead = {"b"}
    ward.wait()
    assert ward.events(losses=True) == ["lost", "healed"]


@pytest.mark.parametrize(("should_run", "events"), [(True, ["lost", "not-watched"]), (None, []), (False, [])])
def test_a_job_that_should_run_is_never_down_in_silence(
    tmp_path: Path, should_run: bool | None, events: list[str]
) -> None:
    ward = Ward(tmp_path)
    ward.job = replace(ward.job, should_run=should_run)
    ward.dead = {"b"}
    ward.wait(times=3)
    assert (ward.events(losses=True), bool(ward.supervisor.lost), ward.commands) == (events, bool(events), [])


def test_a_stop_that_nobody_can_confirm_needs_a_person(ward: Ward) -> None:
    unconfirmed = Liveness(lost=["a", "b"], stop_unconfirmed=True)
    with patch.object(ward, "liveness", return_value=unconfirmed):
        ward.wait(times=3)
    assert (ward.commands, ward.events()) == ([], ["stop-unconfirmed"])


def test_a_job_that_was_seen_to_fail_stays_down(ward: Ward) -> None:
    ward.job = replace(ward.job, should_run=False, exit_code=1)
    ward.dead = {"b"}
    ward.wait(times=3)
    assert (ward.commands, ward.events(losses=True)) == ([], [])


@pytest.mark.parametrize(("second", "events"), [("ok", ["healed"]), ("no-spare", ["no-spare"])])
def test_spares_are_chosen_again_after_the_wait_for_proof(ward: Ward, second: str, events: list[str]) -> None:
    ward.dead = {"b"}
    ward.result = "no-spare"
    ward.wait()
    ward.dead = {"a", "b"}
    ward.result = second
    ward.wait()
    assert ward.events() == events


def test_the_first_format_is_read_after_a_reboot(tmp_path: Path) -> None:
    shutil.copy(
        Path(__file__).with_name("healing-1.json"), make_private_dir(tmp_path / "policy/healing") / "j.json"
    )
    assert HealingStateStore(tmp_path, "now").load("j", Instant(5100, 30)) == HealingState(
        2, -70, 1, -170, True, [-270], {"b": -270}, {"1": -270}, {"recover:ok": 1}, 7, 4
    )


@pytest.mark.parametrize(
    ("fields", "complaint"),
    [
        ("migrate: {on: [xid]}", "migrate.on[0]: Input should be 'drain'"),
        ("migrate: {on: [command]}", "need each other"),
        ("migrate: {on: [nic], every: 6m}", "at least twice"),
        ("recover: {tries: 2}", "recover: does nothing"),
        ("on_node_loss: recover, recover: {failed_gpus: true}, migrate: {on: [nic]}", "failed_gpus needs"),
        ("spares: [a]", "spares: does nothing"),
        (
            "migrate: {on: [nic]}, spares: ['n[8-7]']",
            "spares[0]: is not a list of nodes: '8-7' is not a number or a rising range",
        ),
        ("migrate: {on: [nic], gpu: true}", "no such field here; check its indentation and brackets"),
        ("migrate: {on: [nic], true: [nic]}", 'turned `on` into `true`; write "on" in quotes'),
        ("on_node_loss: recover, recover: {lease: 1s}", "between 2s and 1h"),
    ],
)
def test_mistakes_in_the_file(fields: str, complaint: str) -> None:
    with pytest.raises(PolicyFileError) as caught:
        rules_with(fields)
    assert complaint in caught.value.evidence[0]


@settings(max_examples=50, deadline=None, derandomize=True)
@given(st.text())
def test_whatever_a_health_command_prints(text: str) -> None:
    found = list(issues_from_command(f"{text}\n# n2\nn22\n n1 {text}", {"n1", "n2"}))
    assert {issue.node for issue in found} == {"n1"}
    assert all(issue.evidence and issue.evidence.isprintable() for issue in found)


@pytest.mark.parametrize("seen", [True, False])
def test_a_move_that_waits_for_a_take(tmp_path: Path, seen: bool) -> None:
    """:param seen: the take had the lock before `migrate` was started."""
    ward = Ward(tmp_path, "migrate: {on: [nic], every: 1m}")
    ward.sick, ward.locked, ward.result = {"a"}, seen, "ok" if seen else "busy"
    ward.wait(times=3)
    assert sum("waits for a running take" in line for line in ward.log) == 1
    assert (ward.commands, ward.events(), ward.supervisor.defers_takes) == ([], [], True)
    ward.wait(times=9)
    assert ward.events() == ["busy"]
    ward.locked, ward.result = False, "ok"
    ward.wait(0.5 if seen else 60)
    assert (ward.events(), ward.supervisor.defers_takes) == (["healed"], False)


@pytest.mark.parametrize("change", [{"sick": set()}, {"sick": set("acdefghij")}, {"ended": True}])
def test_takes_go_on_when_no_move_waits(ward: Ward, change: dict[str, Any]) -> None:
    ward.sick, ward.locked = {"a"}, True
    ward.wait()
    vars(ward).update(change)
    ward.wait()
    assert not ward.supervisor.defers_takes


@pytest.mark.parametrize(
    ("saved", "sick", "warned"),
    [
        ("\ufeffb fan\r\n".encode(), True, False),
        (b"  b\tfan  \n", True, False),
        (b"#b fan\n# b\nbb fan\nb-2 fan\n", False, False),
        *((line, False, True) for line in (b"b: fan", b"b,fan", b'"b";"fan"', b"B fan", b"b.example.org")),
        ("b fan\n".encode("utf-16"), False, True),
    ],
)
def test_a_list_of_sick_nodes_as_people_save_it(
    tmp_path: Path, saved: bytes, sick: bool, warned: bool
) -> None:
    async def hook(*_: Any) -> CommandResult:
        return CommandResult(0, {}, printed=saved.decode(errors="replace"))

    ward = Ward(tmp_path, "migrate: {on: [command], command: cat, per_hour: 0}")
    ward.run_hook = hook  # type: ignore[attr-defined]
    ward.wait()
    assert [str(issue) for issue in ward.supervisor.issues] == ["b (command): fan"] * sick
    assert ("does not name b" in ward.log[-1]) == warned


def test_default_details_of_recovery_need_one_policy_that_recovers() -> None:
    text = """version: 1
defaults: {schedule: {every: 1h}, recover: {lease: 30s}}
policies: [{name: a, selector: {job_id: a}}, {name: b, selector: {job_id: b}}]
"""
    parse_policy(text.replace("name: a", "name: a, on_node_loss: recover"), Path("p"))
    with pytest.raises(PolicyFileError) as caught:
        parse_policy(text, Path("p"))
    assert caught.value.evidence == ["p:2: defaults.recover: does nothing without `on_node_loss: recover`"]


def test_the_webhook_hears_of_a_lost_node_once_and_before_the_recovery(ward: Ward) -> None:
    ward.wait()
    ward.dead, ward.result = {"b"}, "death-unproven"
    for _ in range(3):
        ward.wait()
    assert ward.events(losses=True) == ["lost", "death-unproven"]


def test_a_loss_after_a_false_alarm_is_logged(ward: Ward) -> None:
    for dead, result in (({"b"}, "death-unproven"), (set(), "ok"), ({"b"}, "ok")):
        ward.dead, ward.result = dead, result
        ward.wait()
    assert ward.log.count("j: recovering, try 1 of 3") == 2


def test_a_recovery_that_outlives_its_runner_is_told_once_and_followed_by_a_take(ward: Ward) -> None:
    def text(seconds: float) -> str:
        return datetime.fromtimestamp(1e9 + seconds, UTC).strftime("%Y%m%dT%H%M%SZ")

    ward.job = replace(ward.job, started=text(0))
    ward.wait()
    ward.dead, ward.result = {"b"}, "killed"
    ward.wait()
    snapshot = f"{text(170)}-abc"
    ward.job = replace(ward.job, nodes=["a", "c"], incarnation=1, restored_from=snapshot, started=text(320))
    ward.wait()
    event, why, more = ward.supervisor.events.get_nowait()
    assert (event, why, more["recover"]["trees"][1]) == (
        "healed",
        "node loss",
        {"tree": 1, "from": "b", "to": "c"},
    )
    assert f"{snapshot}: b -> c; down for at least 120.0 s; about 30 s of work" in "".join(ward.log)
    healed = ward.now().ticks
    ward.restart()
    ward.wait()
    state = ward.supervisor.state
    assert (ward.events(), state.counts, state.outage) == ([], {"recover:ok": 1}, None)
    assert state.healed == (1, healed)


@pytest.mark.parametrize(
    ("nodes", "incarnation", "result"), [("cb", 0, "moved"), ("cb", 1, "restarted"), ("ab", 0, "failed")]
)
def test_a_migration_that_outlives_its_runner_is_told(
    ward: Ward, nodes: str, incarnation: int, result: str
) -> None:
    ward.sick, ward.result = {"a"}, "killed"
    ward.wait()
    ward.sick, ward.job = set(), replace(ward.job, nodes=list(nodes), incarnation=incarnation)
    ward.wait(times=2)
    assert ward.events() == ["interrupted" if result == "failed" else "healed"]
    assert ward.supervisor.state.counts == {f"migrate:{result}": 1}
    assert list(ward.supervisor.state.left) == ["a"] * (result != "failed")


def test_the_next_runner_sends_an_event_that_was_only_queued(ward: Ward) -> None:
    ward.dead = {"b"}
    ward.wait()
    executor = AsyncMock()
    for _ in range(2):
        shared = replace(ward.supervisor.context, supervisors={})
        supervisor = healer.Healer(Settings(ward.folder), shared)._new_supervisor("j", ward.rules, executor)
        asyncio.run(healer._send_events(supervisor))
    [(_, _, event, why, more)] = [call.args for call in executor.send_event.await_args_list]
    assert (event, why, more["recover"]["snapshot"]) == ("healed", "node loss", "S")


@pytest.mark.parametrize(
    ("result", "code", "waits_for", "command"),
    [
        ("killed", "recovering", "the running recovery, try 1 of 3", ""),
        ("death-unproven", "death-unproven", "proof that b is dead", "cw-snapshot recover j --assume-dead b"),
        ("no-spare", "no-spare", "a spare", "cw-snapshot recover j --spares NODE"),
        ("store-unreachable", "store-unreachable", "the repository", ""),
        ("restore-aborted", "restore-aborted", "its next try", "cw-snapshot recover j"),
    ],
)
def test_an_outage_is_saved_until_it_ends(
    ward: Ward, result: str, code: str, waits_for: str, command: str
) -> None:
    def saved() -> Any:
        return HealingStateStore(ward.folder, "another machine").load("j", ward.now()).outage

    whole_at = ward.now().wall
    ward.dead, ward.result = {"b"}, result
    ward.wait(times=2 if result == "no-spare" else 1)  # the first refusal only has it choose again
    found = saved()
    assert (found.nodes, found.code, found.waits_for, found.command) == (["b"], code, waits_for, command)
    ward.restart()
    ward.wait()
    assert saved().since == whole_at
    ward.result = "ok"
    ward.wait()
    assert saved() is None


def test_a_job_that_waits_for_proof_is_left_to_the_user(ward: Ward) -> None:
    """A `recover` of the runner would hold the job, and `recover --assume-dead` would be refused."""
    ward.dead, ward.result = {"b"}, "death-unproven"
    ward.wait(times=5)
    assert len(ward.commands) == 1
    ward.job = replace(ward.job, nodes=["a", "c"], incarnation=1, restored_from="S")
    ward.wait()
    assert (ward.events(), ward.supervisor.state.counts) == (["death-unproven", "healed"], {})


def test_a_recovery_that_loses_the_clusters_store_is_taken_up_again(ward: Ward) -> None:
    ward.dead, ward.result = {"b"}, "cluster-store-unreachable"
    ward.wait(times=5)
    ward.job, ward.result = replace(ward.job, incarnation=1), "ok"  # its restore had begun
    ward.wait()
    assert ward.events() == ["cluster-store-unreachable", "healed"]


@pytest.mark.parametrize("whole", [True, False])
def test_healing_that_is_held_up_is_announced(
    ward: Ward, whole: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Unless the job is an old one."""
    supervisor, calls = ward.supervisor, count()
    supervisor.whole, supervisor.state = whole, HealingState()

    async def step() -> None:
        supervisor.is_active = (call := next(calls)) < 3
        ward.time += 4000 * (call == 3)
        raise NoClusterError

    for name in ("_AFTER_ERROR", "_POLL_INTERVAL"):
        monkeypatch.setattr(healer, name, timedelta())
    asyncio.run(healer._repeat(supervisor, step, "node loss"))
    assert ward.events() == ["no-cluster", "no-cluster"] * whole, "once, and again after a good hour"


@pytest.mark.parametrize("seen_running", [False, True])
def test_a_job_that_has_ended_is_not_asked_for_ever(tmp_path: Path, seen_running: bool) -> None:
    ward, jobs, settings = Ward(tmp_path), ClusterJobStore(tmp_path), Settings(tmp_path)
    ward.wait(times=seen_running)
    ward.ended, over = True, ward.supervisor.context.over
    ward.wait(times=2)
    assert bool(over) != seen_running, "its nodes may yet tell why it ended"
    ward.wait(4000)
    jobs.save(ward.job)
    assert healable_jobs(settings, over) == []
    jobs.save(replace(ward.job, incarnation=1))
    jobs.save(replace(ward.job, id="k", started="2026"))
    assert [job.id for job in healable_jobs(settings, over)] == ["k", "j"], "newest first"


@pytest.mark.parametrize("verdict", ["", "ended"])
def test_a_tree_that_may_have_moved_has_not_ended(tmp_path: Path, verdict: str) -> None:
    """The command of the move has died, and the record still names the source."""
    jobs, job = ClusterJobStore(tmp_path), ClusterJob("j", 0, ["a"], [], "")
    jobs.save(job)
    jobs.save_migration(OpenMigration("op", "j", "b", ["a", "b"], asdict(replace(job, nodes=["b"])), verdict))
    checker, killed = (
        HealthChecker(Settings(tmp_path), {}),
        wire.JobFacts(state=wire.JobFacts.ENDED, signal=9),
    )
    checker._liveness._clients = {"a": preparing(Mock(job=lambda *_: killed))}
    assert checker._liveness._poll_trees(job, timedelta()).ended == bool(verdict)


@pytest.mark.parametrize("loss", ["recover", "ignore"])
@pytest.mark.parametrize("then", ["down", "dead", "whole"])
def test_a_restart_that_was_cut_off(tmp_path: Path, loss: str, then: str) -> None:
    """It is finished under any policy, but is no leave to recover from other losses."""
    ward = Ward(tmp_path, f"on_node_loss: {loss}, migrate: {{on: [nic], per_hour: 1000}}")
    for incarnation in range(1, 10, 2):  # more than its tries
        ward.sick, ward.dead, ward.result = {"a"}, set(), "killed"
        ward.wait(700)
        ward.sick, ward.commands, ward.result = set(), [], "ok"
        ward.job = replace(ward.job, incarnation=incarnation)
        if then == "whole":
            ward.wait()
        with patch.object(ward, "liveness", lambda _: Liveness(lost=["b"])):
            ward.dead = {"b"} if then == "dead" else set()
            with patch.object(
                ward, "run_command", AsyncMock(return_value=CommandResult(0, RECOVERED))
            ) as command:
                ward.wait()
        assert command.called == (then == "down" or loss == "recover")
        ward.dead = set()
        ward.wait(700)


def test_a_restart_is_followed_to_its_end_by_the_next_runner(tmp_path: Path) -> None:
    ward = Ward(tmp_path, "migrate: {on: [nic]}")
    ward.sick, ward.result = {"a"}, "killed"
    ward.wait()
    ward.sick, ward.result, ward.locked = set(), "ok", True  # the command lives on
    ward.wait()
    ward.job, ward.dead, ward.locked = replace(ward.job, leaving=["a"]), {"a"}, False
    ward.wait()
    assert [words[0] for _, words in ward.commands] == ["migrate", "recover"]
