"""Only the declared part of a plugin's reply reaches a coordinator."""

from __future__ import annotations

import pytest

from cw_snapshot.coordinator.node.monitoring.plugin_replies import NetStats, trimmed_reply


def test_other_fields_and_long_texts_are_cut_off() -> None:
    reply = {
        "pid": 1,
        "port": (1 << 64) - 1,
        "nics": [{"nic": "e" * 300, "x": 1}],
        "communicators": [],
    }
    assert trimmed_reply(reply, NetStats) == {
        "port": (1 << 64) - 1,
        "nics": [{"nic": "e" * 256}],
        "communicators": [],
    }


@pytest.mark.parametrize("wrong", [{"nics": 1}, {"nics": [{}]}, {"port": 1 << 64}, {"port": -2}])
def test_a_wrong_reply_is_refused(wrong: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=r"nics|out of range"):
        trimmed_reply({"nics": [], "communicators": [], **wrong}, NetStats)
