"""The message of an error is its docstring."""

from __future__ import annotations

import inspect

import pytest

from cw_snapshot.coordinator.protocol.wire.remote_errors import RemoteError
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame
from tests.support.all_errors import all_errors


class DiskFullError(CwError):
    """The disk {path} is full:
    {free} bytes are free.

    Fix: delete something from {path}.

    This paragraph is for readers of the code.
    """

    code = "no-space"
    exit_code = ExitCode.UNREACHABLE


def test_message_fix_and_evidence() -> None:
    error = DiskFullError(path="/x", free=3, evidence=["df: 100 %"])
    assert error.message == "The disk /x is full: 3 bytes are free."
    assert error.fix == "delete something from /x."
    assert str(error).splitlines() == [error.message, "  df: 100 %", f"Fix: {error.fix}"]
    assert error.code == "no-space"


@pytest.mark.parametrize("kind", sorted(set(all_errors()), key=lambda k: k.__name__))
def test_every_error_says_what_happened(kind: type[CwError]) -> None:
    text = inspect.cleandoc(kind.__doc__ or "")
    first = " ".join(text.split("\n\n")[0].split())
    assert first, "no message"
    assert "code" in vars(kind) or kind is RemoteError, f"{kind.__name__} states no code"
    assert isinstance(kind.exit_code, ExitCode)
    if kind.exit_code in (ExitCode.REFUSED, ExitCode.NOT_FOUND, ExitCode.UNREACHABLE, ExitCode.HARMED):
        assert "Fix:" in text or kind.__subclasses__(), f"{kind.__name__} names no fix"


def test_each_integrity_error_says_whether_a_snapshot_is_to_be_marked_as_bad() -> None:
    integrity_errors = [kind for kind in all_errors() if kind.exit_code is ExitCode.INTEGRITY]
    assert integrity_errors
    assert [kind for kind in integrity_errors if kind.blames is Blame.UNKNOWN] == []
