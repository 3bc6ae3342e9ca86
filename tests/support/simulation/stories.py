"""Orders of events that once left a job down, written out, so that they don't depend on a seed's luck."""

from __future__ import annotations

from tests.support.simulation.plan import Episode, Fault, Plan, Setup, Trigger

_DEATH = Fault("die", choice=1, seconds=1)
_SILENT_DEATH = Fault("die_unconfirmed", choice=1)

STORIES = {
    "death": Plan(Setup(), (Episode((_DEATH,)),)),
    "death-with-lease": Plan(Setup(shared_store=True, lease=8), (Episode((_SILENT_DEATH,)),)),
    "migration": Plan(Setup(shared_store=True, lease=8), (Episode((Fault("migrate"),)),)),
    "refused-stop": Plan(Setup(), (Episode((Fault("take_and_stop_unrestorable"),)), Episode((_DEATH,)))),
    "interrupted-recover": Plan(
        Setup(),
        (
            Episode(
                (Fault("stall_daemon", "head", seconds=3), _DEATH, Fault("recover", delay=0.5)),
                (
                    Trigger(
                        "recover", "fetch", 0, (Fault("stall", "caller"), Fault("crash", "caller", delay=9))
                    ),
                ),
            ),
        ),
    ),
    "death-after-peers-finish": Plan(
        Setup(), (Episode((Fault("finish"), Fault("die", seconds=1, delay=4))),)
    ),
    "witness-back-without-lease": Plan(
        Setup(lease=8, witnesses=5),
        (Episode((Fault("reboot", "witness", choice=2, seconds=25), _SILENT_DEATH), seconds=30),),
    ),
    "runner-and-spare-die-in-recovery": Plan(
        Setup(lease=8, witnesses=5),
        (
            Episode(
                (_SILENT_DEATH,),
                (
                    Trigger(
                        "recover",
                        "plan",
                        0,
                        (Fault("crash", "caller", 1), Fault("die_unconfirmed", "spare", 1)),
                    ),
                ),
                seconds=30,
            ),
        ),
    ),
}

FAILED_ONCE: dict[int, str] = {}
"""Each seed that has found a fault of the product, and that fault."""
