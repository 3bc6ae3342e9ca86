"""Orders of events that are written out, so that they don't depend on a seed's luck.

The job runs on n1 and n2, and the witnesses are n1 to n3 unless a story has five.
"""

from __future__ import annotations

from dataclasses import replace

from tests.support.simulation.plan import Episode, Fault, Plan, Setup, Trigger


def story(setup: Setup, *events: Fault | Trigger, seconds: float = 20) -> Plan:
    """Return a plan of one episode, near whose end the operator looks at the views."""
    faults = [event for event in events if isinstance(event, Fault)]
    triggers = [event for event in events if isinstance(event, Trigger)]
    return Plan(setup, (Episode((*faults, at(seconds, "look")), tuple(triggers), seconds + 7),))


def at(delay: float, kind: str, text: str = "", *, lasts: float = 1) -> Fault:
    return Fault(kind, seconds=lasts, delay=delay, text=text)


def types(delay: float, command: str) -> Fault:
    return at(delay, "type_command", command)


def before(role: str, call: str, *faults: Fault, skip: int = 0) -> Trigger:
    return Trigger(role, call, skip, faults)


_PLAIN = Setup()
_BY_HAND = Setup(recovers=False)
_SHARED = Setup(shared_store=True)
_SHARED_BY_HAND = Setup(shared_store=True, recovers=False)
_LEASED = Setup(lease=8, witnesses=5)
_LEASED_BY_HAND = replace(_LEASED, recovers=False)
_MIGRATING = Setup(migrates=True)
_DEATH = at(0, "die", "n2")
_SILENT_DEATH = at(0, "die_unconfirmed", "n2")
_CRASH = Fault("crash", "caller")
_CRASH_WITH_RUNNER = Fault("crash", "caller", choice=1, seconds=3)
_INTERRUPT = Fault("interrupt", "caller")
_RECOVER = types(1, "recover job")
_MIGRATE = types(0, "migrate job --from n1 --to n3")


def _stall(seconds: float) -> Fault:
    return Fault("stall", "caller", seconds=seconds)


_OF_THE_POLICY = {
    "death": story(_PLAIN, _DEATH),
    "death-and-killed-survivor": story(_PLAIN, _DEATH, at(1, "run_out_of_memory", "n1"), seconds=10),
    "death-with-lease": story(Setup(shared_store=True, lease=8), _SILENT_DEATH, seconds=30),
    "death-without-proof": story(_PLAIN, _SILENT_DEATH, at(45, "look"), at(55, "die", "n2"), seconds=75),
    "reboot": story(
        Setup(nodes=2, witnesses=2, crashes_after=1), at(0, "reboot", "n2", lasts=12), seconds=30
    ),
    "agent-restart": story(_PLAIN, at(0, "restart_daemon", "n2", lasts=12), at(6, "look")),
    "second-death-in-the-wait": story(
        replace(_LEASED, trees=3), _SILENT_DEATH, at(5, "die", "n3"), seconds=35
    ),
    "out-of-tries": story(
        Setup(tries=2),
        _DEATH,
        at(0, "lack_file", "n1", lasts=35),
        at(30, "look"),
        types(40, "recover job"),
        seconds=55,
    ),
    "finish": story(_PLAIN, at(0, "finish"), at(14, "die", "n2"), types(15, "recover job")),
    "failure": story(
        Setup(crashes_after=1), at(0, "fail", "n2"), types(6, "recover job"), at(9, "die", "n2")
    ),
    "stop-in-an-outage": story(_PLAIN, _SILENT_DEATH, at(8, "stop"), types(25, "recover job"), seconds=30),
    "record-of-older-release": story(_PLAIN, at(0, "rewrite_as_older_release"), at(3, "die", "n2")),
    "leader-is-cut-off": story(_SHARED, at(0, "cut_off", "head1", lasts=14), seconds=30),
    "store-away": story(_SHARED, _DEATH, at(0, "store_away", lasts=25), seconds=50),
    "lease-lost-and-armed-again": story(
        Setup(lease=8), _DEATH, at(0, "restart_daemon", "n3", lasts=40), at(32, "look"), seconds=100
    ),
    "spare-is-half-a-minute-late-in-the-restore": story(
        _PLAIN, _DEATH, before("recover", "fetch", at(0, "stall_daemon", "n3", lasts=30)), seconds=50
    ),
    "runner-dies-in-recovery": story(
        _PLAIN, _DEATH, before("recover", "fetch", at(0, "restart_daemon", "head1"))
    ),
    "refused-stop": story(_PLAIN, at(0, "take_and_stop_unrestorable"), at(8, "die", "n2"), seconds=25),
    "interrupted-recover": story(
        _PLAIN,
        at(0, "stall_daemon", "head1", lasts=3),
        _DEATH,
        types(0.5, "recover job"),
        before("recover", "fetch", _stall(10), replace(_CRASH, delay=9)),
    ),
    "death-after-peers-finish": story(_PLAIN, at(0, "finish"), at(4, "die", "n1"), seconds=30),
    "witness-back-without-lease": story(
        _LEASED, at(0, "reboot", "n5", lasts=25), _SILENT_DEATH, at(40, "reboot", "n4", lasts=20), seconds=50
    ),
    "runner-and-spare-die-in-recovery": story(
        _LEASED,
        _SILENT_DEATH,
        before("recover", "plan", _CRASH_WITH_RUNNER, at(0, "die_unconfirmed", "n3")),
        seconds=40,
    ),
    "recovery-loses-its-hold-in-the-last-phase": story(
        _SHARED, _DEATH, before("recover", "complete", Fault("cut_off", "caller", seconds=12)), seconds=40
    ),
    "recovery-dies-after-undoing-its-restore": story(
        _SHARED,
        _DEATH,
        before("recover", "complete", at(0, "cut_link", "n3", lasts=12)),
        before("recover", "End n3", at(0, "store_away", lasts=2), replace(_CRASH, delay=1)),
        seconds=60,
    ),
    "store-and-spare-fail-in-the-last-phase": story(
        _SHARED,
        _DEATH,
        before("recover", "complete", at(0, "cut_link", "n3", lasts=12), at(0, "store_away", lasts=45)),
        seconds=70,
    ),
    "drain": story(_MIGRATING, at(0, "drain", "n2")),
    "drain-with-restart": story(_MIGRATING, at(0, "drain_unmigratable", "n2")),
    "drain-with-killed-restart": story(
        replace(_MIGRATING, recovers=False),
        at(0, "drain_unmigratable", "n2"),
        before("migrate", "fetch", _CRASH),
        seconds=30,
    ),
    "drain-outlasts-runner": story(
        _MIGRATING, at(0, "drain", "n2"), before("migrate", "ahead", at(0, "restart_daemon", "head1"))
    ),
    "death-without-recovery": story(
        replace(_MIGRATING, recovers=False), _DEATH, at(12, "look"), types(20, "recover job"), seconds=35
    ),
}
_OF_RECOVER = {
    "recover-healthy-job": story(
        _BY_HAND, types(0, "recover job --broken n5"), types(2, "recover other"), seconds=4
    ),
    "recover-partly-failed-job": story(_BY_HAND, at(0, "fail", "n2"), _RECOVER, seconds=3),
    "recover-plan": story(
        _SHARED_BY_HAND,
        types(0, "recover job --plan"),
        at(1, "die_unconfirmed", "n2"),
        types(2, "recover job --plan --assume-dead n9"),
        types(6, "recover job --plan --assume-dead n2"),
        types(10, "recover job --assume-dead n2 --drain dead"),
    ),
    "recover-broken-node": story(
        _LEASED_BY_HAND, at(0, "recover_broken", "recover job --broken n2"), seconds=8
    ),
    "recover-without-spare": story(
        _BY_HAND,
        _DEATH,
        at(0, "reboot", "n4", lasts=12),
        types(1, "recover job --spares n4 --plan"),
        types(5, "recover job --spares n4"),
        types(14, "recover job --spares n4"),
    ),
    "recover-without-repository": story(
        _BY_HAND, _DEATH, at(0, "repository_away", lasts=40), _RECOVER, types(85, "recover job"), seconds=92
    ),
    "recover-without-record": story(
        _LEASED_BY_HAND,
        _MIGRATE,
        at(8, "lose_record"),
        at(9, "die_unconfirmed", "n3"),
        types(10, "recover job"),
        seconds=30,
    ),
    "recover-from-older-snapshot": story(
        _BY_HAND, at(0, "take"), at(4, "damage_snapshot"), at(5, "die", "n2"), types(6, "recover job")
    ),
    "recover-waits-for-the-lease": story(
        replace(_LEASED_BY_HAND, trees=3, lease=30),
        _DEATH,
        at(12, "cut_off", "n3", lasts=60),
        types(15, "recover job"),
        seconds=55,
    ),
    "recover-asks-late-agent-again": story(
        replace(_LEASED_BY_HAND, trees=3), _DEATH, at(0, "stall_daemon", "n3", lasts=5), _RECOVER
    ),
    "recover-fences-node-without-agent": story(
        replace(_LEASED_BY_HAND, trees=3),
        _DEATH,
        at(0, "restart_daemon", "n3", lasts=40),
        _RECOVER,
        seconds=30,
    ),
    "recover-aborts-take": story(
        _BY_HAND, types(0, "take job --name last"), before("take", "pages", _DEATH), _RECOVER
    ),
    "recover-is-interrupted": story(
        _LEASED_BY_HAND,
        _DEATH,
        _RECOVER,
        before("recover", "End", _INTERRUPT),
        at(4, "look"),
        types(9, "recover job"),
    ),
    "recover-loses-spare-at-go": story(
        _LEASED_BY_HAND,
        _DEATH,
        _RECOVER,
        before("recover", "complete", at(0, "die", "n3")),
        at(55, "look"),
        types(65, "recover job"),
        seconds=72,
    ),
    "recover-is-refused-after-its-lease": story(
        _LEASED_BY_HAND,
        _DEATH,
        _RECOVER,
        before("worker", "fill", _CRASH),
        at(6, "look"),
        types(12, "recover job"),
    ),
    "recover-loses-its-hold": story(
        _SHARED, _DEATH, types(0.5, "recover job"), before("recover", "fetch", _stall(50)), seconds=60
    ),
    "recover-returns-to-first-node": story(
        _BY_HAND, _MIGRATE, at(5, "take"), at(9, "die", "n2"), types(10, "recover job --spares n1")
    ),
    "recover-leaves-survivor-with-its-files": story(
        replace(_BY_HAND, witnesses=5),
        _MIGRATE,
        at(5, "take"),
        at(9, "die", "n2"),
        at(9, "lack_file", "n1", lasts=6),
        types(10, "recover job --spares n1"),
        types(16, "recover job --spares n4"),
    ),
}
_OF_TAKES = {
    "take": story(
        _SHARED_BY_HAND,
        types(0, "take job --plan"),
        types(1, "take job --name good"),
        types(4, "take job --name good"),
        types(5, "take job --name a/b"),
        types(6, "restore latest:job --nodes n3,n4"),
        seconds=8,
    ),
    "node-is-half-a-minute-late-for-a-restore": story(
        _BY_HAND,
        _DEATH,
        at(1, "run_out_of_memory", "n1"),
        at(6, "stall_daemon", "n3", lasts=30),
        types(6, "restore latest:job --nodes n1,n3 --assume-dead n2"),
        seconds=50,
    ),
    "take-is-interrupted": story(
        _BY_HAND,
        types(0, "take job --name early"),
        before("take", "shadow", _INTERRUPT),
        types(3, "take job --name late"),
        before("take", "repository put", _INTERRUPT),
        seconds=8,
    ),
    "stop": story(
        _SHARED,
        at(0, "take_and_stop"),
        at(4, "die", "n2"),
        types(5, "recover job"),
        types(8, "restore latest:job --nodes n3,n4 --assume-dead n2 --plan"),
    ),
    "stop-without-repository": story(
        _PLAIN,
        at(0, "take_and_stop"),
        before("take", "repository put", at(0, "repository_away", lasts=40)),
        seconds=85,
    ),
    "stop-dies-before-the-kill": story(
        _PLAIN, at(0, "take_and_stop"), before("take", "finish", _CRASH), at(9, "die", "n2")
    ),
    "stop-dies-after-the-kill": story(
        _PLAIN, at(0, "take_and_stop"), before("worker", "kill", at(0, "reboot", "head1")), at(9, "die", "n2")
    ),
    "stop-dies-with-all-nodes": story(
        Setup(witnesses=5),
        at(0, "take_and_stop"),
        before("take", "finish", _CRASH, _DEATH, at(0, "die", "n1")),
    ),
    "stop-while-store-is-away": story(
        _SHARED_BY_HAND,
        at(0, "take_and_stop"),
        before("take", "pages", at(0, "store_away", lasts=40)),
        at(45, "die", "n2"),
        types(46, "recover job --plan"),
        types(60, "recover job"),
        seconds=65,
    ),
}
_OF_MIGRATIONS = {
    "migration": story(Setup(shared_store=True, lease=8), _MIGRATE, seconds=8),
    "migration-options": story(
        _BY_HAND,
        types(0, "migrate job --from n1 --plan"),
        types(2, "migrate job --from n4 --to n3"),
        types(3, "migrate job --from n1 --to n9"),
        types(4, "migrate job --from n1 --drain hot"),
        seconds=10,
    ),
    "migration-without-spare": story(
        Setup(nodes=2, witnesses=2),
        types(0, "migrate job --from n1"),
        types(2, "migrate job --from n1 --or-restart"),
        seconds=4,
    ),
    "migration-aborted": story(
        _SHARED_BY_HAND, _MIGRATE, before("migrate", "skeleton", _INTERRUPT), seconds=8
    ),
    "migration-too-late-to-commit": story(_BY_HAND, _MIGRATE, before("migrate", "went", _stall(6))),
    "migration-dies-before-commit": story(_PLAIN, _MIGRATE, before("migrate", "went", _CRASH)),
    "migration-dies-after-commit": story(_SHARED, _MIGRATE, before("migrate", "switch", _CRASH), seconds=35),
    "migration-loses-decider": story(
        _LEASED, _MIGRATE, before("migrate", "went", at(0, "die_unconfirmed", "n3")), seconds=70
    ),
    "migration-loses-fenced-decider": story(
        _PLAIN, _MIGRATE, before("migrate", "went", _CRASH, at(0, "die", "n3")), seconds=50
    ),
    "migration-loses-decider-without-proof": story(
        _PLAIN, _MIGRATE, before("migrate", "went", _CRASH, at(0, "die_unconfirmed", "n3")), seconds=70
    ),
    "migration-peer-misses-the-abort": story(
        _PLAIN,
        _MIGRATE,
        before("worker", "vote yield", at(0, "cut_off", "n2", lasts=25), at(5, "die", "n3"), skip=1),
        seconds=50,
    ),
    "restart-dies-before-the-kill": story(
        _PLAIN, at(0, "migrate_or_restart"), before("migrate", "shadow", _CRASH), at(55, "look"), seconds=70
    ),
    "migration-loses-source": story(
        _BY_HAND, _MIGRATE, before("migrate", "switch", at(0, "die", "n1")), seconds=50
    ),
    "migration-loses-peer": story(
        _BY_HAND, _MIGRATE, before("migrate", "switch", at(0, "cut_off", "n2", lasts=50)), seconds=65
    ),
    "migration-while-store-is-away": story(
        _SHARED_BY_HAND, _MIGRATE, before("migrate", "stop", at(0, "store_away", lasts=30)), seconds=40
    ),
    "restart-returns-to-old-nodes": story(
        _PLAIN, at(0, "lack_file", "n3", lasts=9), at(0, "migrate_or_restart"), seconds=12
    ),
    "restart-fails-everywhere": story(
        _PLAIN, at(0, "lack_file", "n2", lasts=9), at(0, "migrate_or_restart"), seconds=25
    ),
    "restart-dies-when-one-node-has-completed": story(
        Setup(crashes_after=1, recovers=False),
        at(0, "migrate_or_restart"),
        before("migrate", "complete n2", _CRASH),
        at(8, "look"),
        types(10, "recover job"),
    ),
    "restart-wakes-up-after-its-intent-was-cleared": story(
        replace(_MIGRATING, shared_store=True),
        at(0, "drain_unmigratable", "n2"),
        before("migrate", "complete", at(0, "cut_link", "n3", lasts=12)),
        before("migrate", "End", _stall(100)),
        seconds=170,
    ),
    "restart-without-snapshot": story(
        _BY_HAND, at(0, "migrate_or_restart"), before("worker", "vote shadow", _CRASH), seconds=8
    ),
}
STORIES = _OF_THE_POLICY | _OF_RECOVER | _OF_TAKES | _OF_MIGRATIONS
