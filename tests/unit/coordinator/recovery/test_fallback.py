"""When a failed restore leads to an older snapshot."""

import pytest

from cw_snapshot.coordinator.protocol.wire.remote_errors import RemoteError
from cw_snapshot.coordinator.recovery.fallback import RECOVERY, RESUME, RESUME_FROM_CACHES, restore_newest
from tests.support.all_errors import all_errors

ALL_RULES = (RECOVERY, RESUME, RESUME_FROM_CACHES)


def tries(rules, code, exit_code, **hooks):
    """Return the snapshots that are tried if the newer one always fails, and "raised" if that is the end."""
    tried = []

    def restore(snapshot):
        tried.append(snapshot)
        if snapshot == "new":
            document = {"code": code, "exit_code": exit_code, "message": "", "evidence": [], "fix": ""}
            kind = next(kind for kind in all_errors() if kind.code == code)
            raise RemoteError(document | {"retry": kind.retry, "blames": kind.blames}, "n1")

    try:
        restore_newest(["new", "old"], restore, rules, on_passing_over=lambda *_: None, **hooks)
    except RemoteError:
        tried.append("raised")
    return " ".join(tried)


@pytest.mark.parametrize("rules", ALL_RULES)
@pytest.mark.parametrize(
    ("code", "exit_code"),
    [
        *((code, 7) for code in ("unsupported-format", "object-unreadable", "index-damaged", "wrong-key")),
        *((code, 7) for code in ("foreign-object", "state-damaged", "wrong-bundle")),
        ("restore-unsure", 4),
        ("nodes-may-run-job", 3),
        ("store-unreachable", 8),
        ("version-differs", 3),
    ],
)
def test_no_work_is_given_up_for_what_is_not_the_snapshots_fault(rules, code, exit_code):
    assert tries(rules, code, exit_code) == "new raised"


@pytest.mark.parametrize(
    ("code", "exit_code", "expected"),
    [
        ("restore-aborted", 4, ["new new old", "new new old", "new old"]),
        ("chunk-damaged", 7, ["new new old", "new old", "new old"]),
        ("files-differ", 3, ["new new old", "new old", "new old"]),
        ("restore-refused", 3, ["new raised", "new old", "new old"]),
    ],
)
def test_where_the_callers_differ(code, exit_code, expected):
    assert [tries(rules, code, exit_code) for rules in ALL_RULES] == expected


def test_another_copy_comes_before_an_older_snapshot_and_before_giving_up():
    assert tries(RECOVERY, "chunk-damaged", 7, switch_copy=lambda *_: True) == "new new new old"
    assert tries(RECOVERY, "index-damaged", 7, switch_copy=lambda *_: True) == "new new raised"
