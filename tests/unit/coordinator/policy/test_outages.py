"""What a job that is down is said to wait for, and the command that ends the wait."""

import pytest

from cw_snapshot.coordinator.policy.healing.outages import Outage


@pytest.mark.parametrize(
    ("code", "waits_for", "command"),
    [
        ("death-unproven", "proof that a is dead", "recover j --broken b --assume-dead a"),
        ("no-spares", "spares", "recover j --broken b --spares NODE,NODE"),
        ("no-replacement-container", "a container for each lost rank", ""),
        ("containers-cannot-stay", "new containers for all ranks", ""),
        ("stop-unconfirmed", "you, because the job may have been stopped", "stop j --assume-dead a"),
        ("out-of-tries", "you, because it will not try again", "recover j --broken b"),
        ("store-unreachable", "the repository", ""),
        ("nothing-to-recover-from", "a snapshot of this run", ""),
        ("files-differ", "its next try", "recover j --broken b"),
    ],
)
def test_a_is_silent_and_b_has_a_failed_gpu(code, waits_for, command):
    outage = Outage(0, 0, nodes=["a", "b"]).blocked("j", code, "why", ["b"])
    assert (outage.waits_for, outage.command.removeprefix("cw-snapshot ")) == (waits_for, command)
