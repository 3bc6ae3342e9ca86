"""What a chat shows of a webhook's event."""

import pytest

from cw_snapshot.coordinator.policy.event_text import event_text


@pytest.mark.parametrize(
    ("event", "text"),
    [
        ({"event": "healed", "recover": {"lost_nodes": ["n1", "n2"]}}, "recovered from the loss of n1, n2"),
        ({"event": "lost", "evidence": ["n2 does not answer"]}, "down: n2 does not answer"),
        ({"event": "healed", "migrate": {}}, "migrated off an unhealthy node"),
        ({"event": "error", "code": "c", "message": "a\n<!channel>"}, "error (c): a &lt;!channel&gt;"),
    ],
)
def test_it_is_one_line_and_mentions_nobody(event, text):
    assert event_text({"job": "llama", **event}) == f"cw-snapshot: job llama: {text}"
