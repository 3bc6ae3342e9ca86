"""Another pod excuses a change, or keeps a file from being put back, only on a volume that both have."""

from __future__ import annotations

import pytest

from cw_snapshot.snapshot.files.changes.rule import no_changes, objections

_OURS = no_changes() | {"volumes": {"/data": "claim"}}
_CHANGE = {"path": "/data/b/rows", "what": "it is new", "folder": "/data/b", "inode": 7, "in_queue": False}
_NOWHERE = {"working": [], "named": [], "outputs": [], "written": []}


@pytest.mark.parametrize(
    ("other", "writes_there"),
    [
        ({"places": ["/data/b"], "volumes": {"/data": "claim"}}, True),
        ({"places": ["/mnt/b"], "volumes": {"/mnt": "claim", "/data": "other"}}, True),
        ({"places": ["/data/b"], "volumes": {"/data": "other"}}, False),
        ({"places": ["/data/b"], "volumes": {"/mnt": "claim"}}, False),
        ({"volumes": {}}, False),
    ],
    ids=["same path", "other path", "other claim", "in its container", "no snapshot"],
)
def test_a_place_counts_on_its_volume(other, writes_there):
    def others():
        return {"other": _NOWHERE | other}

    assert bool(objections([_OURS | {"changes": [_CHANGE]}], others)) is not writes_there
    assert bool(objections([_OURS | {"put_back": ["/data/b/rows"]}], others)) is writes_there
