"""Reading mount tables."""

from __future__ import annotations

import os

from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.kernel.mounts import parse_mounts


@settings(derandomize=True, deadline=None)
@given(
    st.lists(st.binary() | st.sampled_from([b" ", b"\n", b"\r", b"\\040", b" - ", b",upperdir="])).map(
        b"".join
    )
)
def test_any_name_of_a_mount_point_is_read(name: bytes) -> None:
    shown = b"".join(b"\\%03o" % byte if byte in b" \t\n\\," else bytes([byte]) for byte in name)
    line = b"7 1 0:5 /%s /%s ro,nosuid shared:1 - overlay - rw,upperdir=/%s,workdir=/w\n" % ((shown,) * 3)
    first, second = parse_mounts(line * 2)
    assert first == second
    assert (first.id, first.device, first.read_only) == (7, os.makedev(0, 5), True)
    assert first.source == first.point == first.upper == "/" + os.fsdecode(name)
