"""How the names after a position in a folder are judged."""

from __future__ import annotations

import pytest

from cw_snapshot.snapshot.files.descriptors.folder_positions import RECORDED_NAMES, NameComparison, compare

MANY = [str(number) for number in range(RECORDED_NAMES)]


@pytest.mark.parametrize(
    ("recorded", "existing", "now", "expected"),
    [
        ("abc", "abc", "abc", NameComparison.SAME),
        ("abc", "ac", "ac", NameComparison.SAME),
        ("", "", "", NameComparison.SAME),
        (MANY, MANY, [*MANY, "later"], NameComparison.SAME),
        (MANY, MANY[1:], [*MANY[1:], "later"], NameComparison.SAME),
        (MANY, MANY, ["earlier", *MANY], NameComparison.UNPROVEN),
        (MANY, [], ["any"], NameComparison.UNPROVEN),
        ("abc", "abc", "abcd", NameComparison.UNPROVEN),
        ("", "", "a", NameComparison.UNPROVEN),
        ("abc", "abc", "acb", NameComparison.WRONG),
        ("abc", "abc", "bc", NameComparison.WRONG),
    ],
)
def test_names_after_the_position(recorded, existing, now, expected) -> None:
    assert compare(recorded, existing, now) is expected
