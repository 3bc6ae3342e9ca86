"""What a job answers in the library's name can't reach other processes' commands."""

from __future__ import annotations

import os
import socket
from contextlib import suppress

from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.protocol.quiesce import (
    incomplete_communicators,
    raise_targets,
    unreached_targets,
)
from cw_snapshot.snapshot.gpu.nccl.control import validate_status
from cw_snapshot.snapshot.gpu.nccl.plugin_control import _find

ID = "ab" * 8
COMM = {"id": ID, "rank": 0, "size": 2, "fresh": "0" * 256}
GOOD = {"version": 1, "state": "frozen", "why": "", "busy": False, "refusals": [], "verbs": False}
GOOD |= {"comms": [COMM], "counts": {ID: 1, f"{ID}:0:1": 2}}
WORDS = st.sampled_from([ID, f"{ID}\n", f"{ID}:x:1", f"{ID} down"]) | st.text(max_size=4)
JSON = st.recursive(
    st.none() | st.integers() | WORDS, lambda v: st.lists(v) | st.dictionaries(WORDS, v), max_leaves=3
)


def test_a_true_status_passes():
    assert validate_status(GOOD)["counts"] == GOOD["counts"]


@settings(max_examples=300, deadline=None, derandomize=True)
@given(st.sampled_from([*GOOD, *COMM]), JSON)
def test_any_other_is_rejected_or_harmless(field, value):
    status = None
    with suppress(ValueError):
        status = validate_status(
            GOOD | ({field: value} if field in GOOD else {"comms": [COMM | {field: value}]})
        )
    if status:
        assert unreached_targets(raise_targets({}, [status]), [status]) == [{}]
        assert set("".join([*status["counts"], *incomplete_communicators([status])])) <= set(
            "0123456789abcdef:"
        )


def test_an_accepted_connection_is_not_taken_for_the_listener():
    """It has the same name, and may close at any moment."""
    name = f"cwsnap-nccl-{os.getpid()}"
    lower = os.open(os.devnull, os.O_RDONLY)
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as client:
        listener.bind(f"\0{name}")
        listener.listen()
        client.connect(f"\0{name}")
        os.close(lower)
        with listener.accept()[0]:
            assert _find(os.getpid(), "nccl") == (str(os.fstat(listener.fileno()).st_ino), f"@{name}")
