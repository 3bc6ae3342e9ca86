"""How the names after a position in a folder are judged."""

from __future__ import annotations

import pytest

from cw_snapshot.snapshot.descriptors.folder_positions import RECORDED_NAMES, Continuation, compare

MANY = [str(number) for number in range(RECORDED_NAMES)]


@pytest.mark.parametrize(
    ("recorded", "existing", "now", "expected"),
    [
        ("abc", "abc", "abc", Continuation.SAME),
        ("abc", "ac", "ac", Continuation.SAME),
        ("", "", "", Continuation.SAME),
        (MANY, MANY, [*MANY, "later"], Continuation.SAME),
        (MANY, MANY[1:], [*MANY[1:], "later"], Continuation.SAME),
        (MANY, MANY, ["earlier", *MANY], Continuation.UNPROVEN),
        (MANY, [], ["any"], Continuation.UNPROVEN),
        ("abc", "abc", "abcd", Continuation.UNPROVEN),
        ("", "", "a", Continuation.UNPROVEN),
        ("abc", "abc", "acb", Continuation.WRONG),
        ("abc", "abc", "bc", Continuation.WRONG),
    ],
)
def test_names_after_the_position(recorded, existing, now, expected) -> None:
    assert compare(recorded, existing, now) is expected
