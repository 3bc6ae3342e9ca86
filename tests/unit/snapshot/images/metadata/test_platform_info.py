"""What a snapshot of another machine is refused for."""

from __future__ import annotations

from pathlib import Path

import pytest

from cw_snapshot.snapshot.containers import namespaces
from cw_snapshot.snapshot.criu.binary import Criu
from cw_snapshot.snapshot.findings import Severity
from cw_snapshot.snapshot.images.metadata import platform_info
from cw_snapshot.snapshot.images.metadata.platform_info import (
    check_compatibility,
    describe_machine,
    instructions_in,
)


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
    found = check_compatibility(describe_machine(criu(*made_by)), criu(*here))
    assert [f.severity for f in found if f.code == "criu-older"] == [Severity.REFUSAL] * refused


@pytest.mark.parametrize(
    ("recorded", "inside", "refused"),
    [
        ({"container": "another root"}, False, True),
        ({"container": "another root"}, True, False),
        ({"container": namespaces.root_identity()}, False, False),
        ({}, False, False),  # of a host, or of an older version
    ],
)
def test_a_container_s_job_is_refused_on_a_host(
    monkeypatch: pytest.MonkeyPatch, recorded: dict[str, str], inside: bool, refused: bool
) -> None:
    then = describe_machine(criu(4, 2))
    then.pop("container", None)
    monkeypatch.setattr(namespaces, "running_in_container", lambda: inside)
    assert ("container" in [f.code for f in check_compatibility(then | recorded, criu(4, 2))]) == refused


@pytest.mark.parametrize(
    ("recorded", "code"),
    [
        ({"machine": "riscv64", "instructions": ["zba"], "page_size": "8192"}, "machine"),
        ({"page_size": "8192"}, "page-size"),
        ({"sve_bits": "2048"}, "cpu-features"),
    ],
)
def test_another_kind_of_machine_is_refused_for_one_reason(recorded: dict[str, object], code: str) -> None:
    found = check_compatibility(describe_machine(criu(4, 2)) | recorded, criu(4, 2))
    assert [(f.code, f.severity) for f in found if f.code != "cap-sys-time"] == [(code, Severity.REFUSAL)]


def test_instructions_of_both_architectures() -> None:
    assert instructions_in("processor\t: 0\nflags\t\t: fpu avx2 hypervisor\n") == {"avx2"}
    assert instructions_in("processor\t: 0\nFeatures\t: fp evtstrm sve2 paca\n") == {"fp", "sve2", "paca"}


def lacking(flags: list[str], ignored: tuple[str, ...] = ()) -> list[tuple[str, Severity, str]]:
    recorded = describe_machine(criu(4, 2)) | {"instructions": flags, "sve_bits": "0"}
    found = check_compatibility(recorded, criu(4, 2), ignored)
    return [(f.code, f.severity, f.evidence) for f in found if f.code.startswith("cpu-")]


def test_only_harmless_and_ignored_flags_may_be_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform_info, "cpu_instructions", lambda: frozenset({"avx2"}))
    assert not lacking(["avx2", "erms", "xsaves"])
    assert lacking(["avx2", "erms", "rtm"]) == [("cpu-features", Severity.REFUSAL, "rtm")]
    assert lacking(["avx2", "rdseed", "rtm"], ("rtm", "avx2")) == [
        ("cpu-flags-ignored", Severity.WARNING, "rtm"),
        ("cpu-features", Severity.REFUSAL, "rdseed"),
    ]


def test_the_reference_gives_each_harmless_flags_reason() -> None:
    page = (Path(__file__).parents[5] / "docs/reference/platforms.md").read_text()
    for flag, reason in platform_info.HARMLESS_FLAGS.items():
        assert f"| `{flag}` | {reason} |" in page
