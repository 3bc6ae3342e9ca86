"""The stored form of a container's changes, and which mounts they come from."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import fields, replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.files.container.areas import WritableAreas
from cw_snapshot.snapshot.files.container.changes_format import (
    ChangeEntry,
    ChangesSummary,
    ChangesUnreadableError,
    ChangeType,
    decode,
    encode,
    streams_of,
)
from cw_snapshot.snapshot.files.contents import FileContents
from cw_snapshot.snapshot.kernel.mounts import parse_mounts

GOLDEN = Path(__file__).with_name("changes-1.jsonl").read_bytes()
AREAS = ["/", "/dev/shm"]
SUMMARY = {"version": 1, "areas": AREAS, "held": ["/out/b"], "entries": 8, "bytes": 8192, "origin": ""}
FOUND = [
    (ChangeEntry("/dev/shm/queue", ChangeType.FIFO, 0o600), None),
    (ChangeEntry("/etc", ChangeType.FOLDER, 0o755, mtime_ns=1700000000000000001), None),
    (ChangeEntry("/etc/issue", ChangeType.DELETED), None),
    (ChangeEntry("/out", ChangeType.OPAQUE, 0o2770, 1000, 100), None),
    (ChangeEntry("/out/\udcff\n", ChangeType.FILE, 0o644, size=8195), FileContents([(8192, b"end")], 8195)),
    (ChangeEntry("/out/b", ChangeType.FILE, 0o400, mtime_ns=-5, size=2), FileContents([(0, b"hi")], 2)),
    (ChangeEntry("/out/last", ChangeType.SYMLINK, 0o777, target="../b"), None),
    (ChangeEntry("/out/a", ChangeType.HARDLINK, target="/out/b"), None),
]
VALUES = st.recursive(st.none() | st.integers() | st.floats() | st.text("/.a\0"), st.lists, max_leaves=4)


def test_the_golden_list() -> None:
    streams, data = encode(FOUND), bytearray(b"x" * 8192)
    assert streams["changes/list"].parts == [(0, GOLDEN)]
    streams["changes/data"].read_into(0, memoryview(data))
    assert data == b"end".ljust(4096, b"\0") + b"hi".ljust(4096, b"\0")
    assert [replace(e, extents=()) for e in decode(GOLDEN, AREAS, 8192).values()] == [e for e, _ in FOUND]
    assert streams_of({"changes": SUMMARY}) == set(streams)
    with pytest.raises(ChangesUnreadableError, match="version 3"):
        streams_of({"changes": {"version": 3}})


def test_the_golden_list_with_files_at_rest() -> None:
    golden = Path(__file__).with_name("changes-2.jsonl").read_bytes()
    sizes = {"rest/model": 5 << 30, "rest/small": 4099}
    entries = [
        ChangeEntry("/a", ChangeType.FILE, 0o644, size=2, stream="rest/small"),
        ChangeEntry("/b", ChangeType.FILE, 0o644, size=3, stream="rest/small", offset=4096),
        ChangeEntry("/model", ChangeType.FILE, 0o600, size=5 << 30, stream="rest/model"),
    ]
    assert encode((entry, None) for entry in entries)["changes/list"].parts == [(0, golden)]
    assert list(decode(golden, AREAS, 0, sizes).values()) == entries
    with pytest.raises(ChangesUnreadableError, match="line 2"):
        decode(golden, AREAS, 0, sizes | {"rest/small": 4098})

    # Releases that know only version 1 must refuse exactly the summaries with streams.
    summary = ChangesSummary(AREAS, ["/out/b"], 8, 8192, "")
    assert summary.to_json() == SUMMARY
    document = replace(summary, streams=sizes).to_json()
    assert document == SUMMARY | {"version": 2, "streams": sizes}
    assert streams_of({"changes": document}) == {"changes/list", "changes/data", *sizes}


@pytest.mark.parametrize(
    "change",
    [
        *(
            {"path": path}
            for path in ("/out/..", "//x", "x", "/", "/out/last/x", "/out/b", "/no/x", "/\ud800")
        ),
        {"mode": 0o4755},
        {"uid": -1},
        {"type": "device"},
        {"type": "hardlink", "target": "/etc/shadow"},
        {"extents": [[0, 8190, 3]]},
        {"extents": [[8, 0, 3]]},
        {"stream": "pages/1"},
    ],
)
def test_bad_entries_are_refused(change: dict) -> None:
    good = {"path": "/x", "type": "file", "size": 9}
    decode(GOLDEN + json.dumps(good).encode(), AREAS, 8192)
    with pytest.raises(ChangesUnreadableError, match="line 9"):
        decode(GOLDEN + json.dumps(good | change).encode(), AREAS, 8192)


@settings(derandomize=True, deadline=None, max_examples=150)
@given(
    st.sampled_from([f.name for f in fields(ChangeEntry)]),
    st.sampled_from(list(SUMMARY)),
    VALUES,
    st.binary(),
)
def test_any_input_is_read_or_refused(field: str, key: str, value: object, noise: bytes) -> None:
    for text in (json.dumps({"path": "/x", "type": "file", field: value}).encode(), noise):
        with suppress(ChangesUnreadableError):
            decode(text, AREAS, 0)
    for summary in (value, SUMMARY | {key: value}):
        with suppress(ChangesUnreadableError):
            streams_of({"changes": summary})


EMPTY_DIR = "/var/lib/kubelet/pods/u/volumes/kubernetes.io~empty-dir/v"


@pytest.mark.parametrize(
    ("mount", "on_host", "carried", "left_out"),
    [
        (r"/ /my\040tmp rw shared:1 - tmpfs", "", ["/my tmp"], []),
        ("/ /data rw - tmpfs", "/mnt/ram", [], []),
        ("/ /secret ro - tmpfs", "", [], []),
        ("/ /sys/firmware rw - tmpfs", "", [], []),
        ("/ /dev/shm rw - tmpfs", "/dev/shm", [], []),
        ("/ /dev/shm rw - tmpfs", "/run/containerd/cri/sandboxes/1f/shm", ["/dev/shm"], []),
        ("/ /dev/shm rw - tmpfs", EMPTY_DIR, ["/dev/shm"], []),
        ("/ /dev rw - tmpfs", "", ["/dev/shm"], []),
        ("/ /vault rw - tmpfs", EMPTY_DIR, [], ["/vault"]),
        (f"{EMPTY_DIR} /tmp rw - ext4", "/", ["/tmp"], []),
        ("/scratch /tmp rw - ext4", "/", [], []),
        ("/enroot/image / rw - ext4", "/", [], ["/"]),
    ],
)
def test_which_mounts_are_carried(mount: str, on_host: str, carried: list[str], left_out: list[str]) -> None:
    host = parse_mounts(f"2 1 0:9 / {on_host} rw - any x rw\n".encode()) if on_host else []
    areas = WritableAreas(parse_mounts(f"5 4 0:9 {mount} x rw\n".encode()), host, overlay=False)
    assert (areas.carried, areas.left_out) == (carried, left_out)


def test_nothing_is_left_behind_on_a_read_only_overlay() -> None:
    apptainers = parse_mounts(b"5 4 0:9 / / rw,nodev unbindable - overlay overlay ro,lowerdir=/a:/b\n")
    assert not WritableAreas(apptainers, [], overlay=False).left_out
