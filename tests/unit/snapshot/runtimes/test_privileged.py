"""Which containers count as privileged, and where their jobs may go."""

from __future__ import annotations

import pytest

from cw_snapshot.snapshot.containers.confinement import check_privileged, needed_by_container
from cw_snapshot.snapshot.findings import refusals
from cw_snapshot.snapshot.runtimes.container_details import is_privileged

ALL = {"allow": True, "access": "rwm"}
NONE = {"allow": False, "access": "rwm"}
GPU = {"allow": True, "type": "c", "major": 195, "minor": 0, "access": "rwm"}


def config(devices=(ALL,), capabilities=("CAP_SYS_ADMIN", "CAP_SYS_PTRACE"), **linux):
    return {
        "annotations": {"io.podman.annotations.privileged": "TRUE"},
        "process": {"capabilities": {"bounding": capabilities}},
        "linux": {"namespaces": [{"type": "pid"}], "resources": {"devices": devices}, **linux},
    }


@pytest.mark.parametrize(
    "devices", [[ALL], [NONE, ALL], [ALL, GPU], [ALL | {"type": "a", "major": -1, "minor": -1}]]
)
def test_a_privileged_container_has_all_devices(devices):
    assert is_privileged(config(devices))


@pytest.mark.parametrize(
    "change",
    [
        {"devices": None},
        {"devices": [NONE, GPU]},
        {"devices": [ALL, NONE]},
        {"devices": [NONE, ALL | {"access": "m"}]},
        {"devices": [NONE, ALL | {"type": "c"}]},
        {"devices": [NONE, ALL | {"major": 0}]},
        {"capabilities": ["CAP_SYS_PTRACE"]},
        {"capabilities": None},
        {"maskedPaths": ["/proc/kcore"]},
        {"readonlyPaths": ["/proc/sys"]},
        {"namespaces": [{"type": "user"}]},
    ],
    ids=str,
)
def test_anything_less_is_not_privileged(change):
    assert not is_privileged(config(**change))


@pytest.mark.parametrize(
    ("before", "now", "can_trace", "outcome"),
    [
        (True, True, True, "allowed"),
        (False, False, False, "allowed"),
        (True, False, False, "refused"),
        (True, False, True, "refused"),
        (False, False, True, "needs trust"),
        (False, True, True, "needs trust"),
        (False, True, False, "needs trust"),  # with `hostPID`
        # An older release has not recorded it.
        (None, False, False, "allowed"),
        (None, True, True, "needs trust"),
        (None, True, False, "allowed"),
    ],
)
def test_nobody_gains_a_right(before, now, can_trace, outcome):
    is_refused = refusals(check_privileged(was_privileged=before, is_privileged=now))
    needs_trust = needed_by_container(was_privileged=before, is_privileged=now, can_trace=can_trace)
    assert outcome == ("refused" if is_refused else "needs trust" if needs_trust else "allowed")
