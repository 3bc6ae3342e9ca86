"""When a take or migration is repeated for a terminal's unread bytes."""

import pytest

from cw_snapshot.coordinator.operations.retry import Attempt
from cw_snapshot.coordinator.operations.terminals import TerminalInUseError, repeat_if_unread
from cw_snapshot.errors.handling import Retry

UNREAD = [{"unread_terminals": []}, {"unread_terminals": ["/dev/pts/3"]}]


def after(*codes):
    return Attempt([{"code": code, "message": ""} for code in codes])


@pytest.mark.parametrize("attempt", [after(), after("tree-changed")])
def test_it_is_repeated_once(attempt):
    with pytest.raises(TerminalInUseError) as raised:
        repeat_if_unread(UNREAD, attempt, gpu=False, ends_job=False)
    assert raised.value.evidence == ["/dev/pts/3"]


@pytest.mark.parametrize(
    ("dumps", "attempt", "gpu"),
    [
        ([{"unread_terminals": []}], after(), False),
        (UNREAD, after("terminal-in-use"), False),
        (UNREAD, after("tree-changed", "tree-changed", "tree-changed"), False),
        (UNREAD, after(), True),
    ],
    ids=["nothing is unread", "the bytes stay", "the last attempt", "GPUs"],
)
def test_otherwise_the_operation_goes_on(dumps, attempt, gpu):
    assert repeat_if_unread(dumps, attempt, gpu=gpu, ends_job=False) is None


@pytest.mark.parametrize("gpu", [False, True])
def test_no_job_is_ended_and_gpus_are_paused_only_once(gpu):
    with pytest.raises(TerminalInUseError) as raised:
        repeat_if_unread(UNREAD, after(*["terminal-in-use"] * 3), gpu=gpu, ends_job=True)
    assert (raised.value.retry == Retry.AT_ONCE) != gpu
