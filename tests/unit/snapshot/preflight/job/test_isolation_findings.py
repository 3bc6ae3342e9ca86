"""Parents that see their children stop."""

from __future__ import annotations

import pytest

from cw_snapshot.snapshot.preflight.job.isolation_findings import waits_for_stops

ANY = "0xffffffffffffffff"
REST = "0x0 0x0 0x7ffd 0x7f00\n"


@pytest.mark.parametrize(
    ("call", "seen"),
    [
        (f"61 {ANY} 0x7ffd 0xa 0x0 {REST}", True),  # bash with job control
        (f"61 0xffffffff 0x7ffd 0x2 0x0 {REST}", True),
        (f"61 0x0 0x7ffd 0x2 0x0 {REST}", True),  # its process group
        (f"61 0x2a 0x7ffd 0x2 0x0 {REST}", True),
        (f"61 0x2b 0x7ffd 0x2 0x0 {REST}", False),  # for another child
        (f"61 {ANY} 0x7ffd 0x0 0x0 {REST}", False),
        (f"247 0x0 0x0 0x7ffd 0x6 {REST}", True),
        (f"247 0x1 0x2a 0x7ffd 0x6 {REST}", True),
        (f"247 0x1 0x2b 0x7ffd 0x6 {REST}", False),
        (f"247 0x1 0x2a 0x7ffd 0x4 {REST}", False),
        (f"0 0x3 0x2 0x2 0x2 {REST}", False),
        ("running\n", False),
        ("-1 0x7ffd 0x7f00\n", False),
    ],
)
def test_waits_for_stops(call: str, seen: bool) -> None:
    assert waits_for_stops(call, {42, 7}) is seen
