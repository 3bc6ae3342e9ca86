"""Reading mount tables."""

from __future__ import annotations

import os

from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.containers import Mount, parse_mounts


@settings(derandomize=True, deadline=None)
@given(st.lists(st.binary() | st.sampled_from([b" ", b"\n", b"\r", b"\\040", b" - "])).map(b"".join))
def test_any_name_of_a_mount_point_is_read(name: bytes) -> None:
    shown = b"".join(b"\\%03o" % byte if byte in b" \t\n\\" else bytes([byte]) for byte in name)
    line = b"7 1 0:5 / /" + shown + b" rw - tmpfs none rw\n"
    assert parse_mounts(line * 2) == [Mount("0:5", "/", "/" + os.fsdecode(name))] * 2
