"""What a snapshot of another machine is refused for."""

from __future__ import annotations

from pathlib import Path

import pytest

from cw_snapshot.snapshot import containers
from cw_snapshot.snapshot.criu.binary import Criu
from cw_snapshot.snapshot.findings import Severity
from cw_snapshot.snapshot.platform_facts import differences, facts


def criu(*version: int) -> Criu:
    return Criu(Path("criu"), version, Path())


@pytest.mark.parametrize(
    ("made_by", "here", "refused"),
    [
        ((4, 1, 1), (4, 1, 1), False),
        ((4, 1, 1), (4, 2), False),
        ((4, 2, 1), (4, 2), False),
        ((4, 2), (4, 1, 1), True),
        ((5, 0), (4, 9), True),
    ],
)
def test_images_of_a_newer_criu_are_refused(
    made_by: tuple[int, ...], here: tuple[int, ...], refused: bool
) -> None:
    found = differences(facts(criu(*made_by)), criu(*here))
    assert [f.severity for f in found if f.code == "criu-older"] == [Severity.REFUSAL] * refused


@pytest.mark.parametrize(
    ("recorded", "inside", "refused"),
    [
        ({"container": "another root"}, False, True),
        ({"container": "another root"}, True, False),
        ({"container": containers.root_identity()}, False, False),
        ({}, False, False),  # of a host, or of an older version
    ],
)
def test_a_container_s_job_is_refused_on_a_host(
    monkeypatch: pytest.MonkeyPatch, recorded: dict[str, str], inside: bool, refused: bool
) -> None:
    then = facts(criu(4, 2))
    then.pop("container", None)
    monkeypatch.setattr(containers, "inside", lambda: inside)
    assert ("container" in [f.code for f in differences(then | recorded, criu(4, 2))]) == refused
