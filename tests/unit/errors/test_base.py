"""The message of an error is its docstring."""

from __future__ import annotations

import importlib
import inspect
import json
import pkgutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from cw_snapshot import cli, coordinator, lab, snapshot, storage, tensors
from cw_snapshot.coordinator.protocol.wire.remote_errors import RemoteError
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry

RELEASED_CODES = json.loads((Path(__file__).parents[2] / "release/golden/56b7c01c/errors.json").read_text())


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


def all_errors() -> Iterator[type[CwError]]:
    for package in (cli, coordinator, lab, snapshot, storage, tensors):
        for module in pkgutil.walk_packages(package.__path__, package.__name__ + "."):
            if not module.name.endswith("__main__"):
                importlib.import_module(module.name)
    waiting = list(CwError.__subclasses__())
    while waiting:
        one = waiting.pop()
        waiting += one.__subclasses__()
        if one.__module__.startswith("cw_snapshot"):
            yield one


@pytest.mark.parametrize("kind", sorted(set(all_errors()), key=lambda k: k.__name__))
def test_every_error_says_what_happened(kind: type[CwError]) -> None:
    text = inspect.cleandoc(kind.__doc__ or "")
    first = " ".join(text.split("\n\n")[0].split())
    assert first, "no message"
    assert "code" in vars(kind) or kind is RemoteError, f"{kind.__name__} states no code"
    assert isinstance(kind.exit_code, ExitCode)
    if kind.exit_code in (ExitCode.REFUSED, ExitCode.NOT_FOUND, ExitCode.UNREACHABLE, ExitCode.HARMED):
        assert "Fix:" in text or kind.__subclasses__(), f"{kind.__name__} names no fix"


@pytest.mark.parametrize("kind", sorted(set(all_errors()) - {RemoteError}, key=lambda k: k.__name__))
def test_an_older_agents_error_steers_as_our_own(kind: type[CwError]) -> None:
    """Such an agent sends neither `retry` nor `blames`."""
    if kind.exit_code is ExitCode.INTEGRITY:
        assert kind.blames is not Blame.UNKNOWN, "say whether a snapshot is to be marked as bad for it"
    if kind.code in RELEASED_CODES:
        document = {"code": kind.code, "exit_code": kind.exit_code, "message": "", "evidence": [], "fix": ""}
        relayed = RemoteError(document, "n1")
        # Their only limits that reach another node are quotas.
        retry = Retry.LATER if kind.code == "limit" else kind.retry
        assert (relayed.retry, relayed.blames) == (retry, kind.blames)


def test_values_of_a_newer_agent_allow_nothing() -> None:
    document = {"code": "x", "exit_code": 7, "message": "", "evidence": [], "fix": ""}
    relayed = RemoteError(document | {"retry": "new", "blames": "new"}, "n1")
    assert (relayed.retry, relayed.blames) == (Retry.AFTER_FIX, Blame.UNKNOWN)
