"""What a restore does about folders, FIFOs and sockets' places that are gone or taken."""

from __future__ import annotations

import os
import socket
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from cw_snapshot.snapshot.files.restore import missing_paths
from cw_snapshot.snapshot.files.restore.rules import FileAction
from cw_snapshot.snapshot.files.take import required_paths
from cw_snapshot.snapshot.files.take.required_paths import PathKind, RequiredPath
from tests.support.tree_facts import tree_facts

FOLDER, FIFO, SOCKET = stat.S_IFDIR | 0o755, stat.S_IFIFO | 0o600, stat.S_IFSOCK | 0o600


@pytest.fixture
def top() -> Iterator[Path]:
    """A new folder in /tmp, whatever TMPDIR and pytest say."""
    with tempfile.TemporaryDirectory(prefix="cw-places-", dir="/tmp") as made:
        yield Path(made)


@pytest.mark.parametrize(
    ("place", "mode", "act"),
    [
        (RequiredPath("/tmp/a", PathKind.FOLDER), FOLDER, FileAction.USE),
        (RequiredPath("/tmp/a", PathKind.FOLDER, made=True), None, FileAction.CREATE),
        (RequiredPath("/tmp/a", PathKind.FOLDER), None, FileAction.REFUSE),
        (RequiredPath("/srv/a", PathKind.FOLDER, made=True), None, FileAction.REFUSE),
        (RequiredPath("/tmpdir/a", PathKind.FOLDER, made=True), None, FileAction.REFUSE),
        (RequiredPath("/tmp/a", PathKind.FOLDER, made=True), FIFO, FileAction.REFUSE),
        (RequiredPath("/run/a", PathKind.FIFO, made=True), None, FileAction.CREATE),
        (RequiredPath("/run/a", PathKind.FIFO, made=True), FOLDER, FileAction.REFUSE),
        (RequiredPath("/srv/a", PathKind.SOCKET), None, FileAction.USE),
        (RequiredPath("/srv/a", PathKind.SOCKET), SOCKET, FileAction.USE),
        (RequiredPath("/srv/a", PathKind.SOCKET), FOLDER, FileAction.REFUSE),
        (RequiredPath("/dev/shm/a", PathKind.ABOVE, made=True), None, FileAction.CREATE),
    ],
)
def test_what_is_done(place: RequiredPath, mode: int | None, act: FileAction) -> None:
    assert missing_paths.decide(place, mode)[0] is act


def test_a_socket_on_which_somebody_else_listens_is_not_taken_away(top: Path) -> None:
    places = [
        RequiredPath(str(top / "live"), PathKind.SOCKET),
        RequiredPath(str(top / "stale"), PathKind.SOCKET),
    ]
    with socket.socket(socket.AF_UNIX) as live:
        live.bind(places[0].path)
        live.listen()
        with socket.socket(socket.AF_UNIX) as stale:
            stale.bind(places[1].path)
            stale.listen()
        assert [d.act for d in missing_paths.decide_all(places)] == [FileAction.REFUSE, FileAction.USE]


def test_they_are_made_with_owner_and_mode(top: Path) -> None:
    places = [
        RequiredPath(f"{top}/a/b/fifo", PathKind.FIFO, 0o640, os.getuid(), os.getgid(), made=True),
        RequiredPath(f"{top}/a", PathKind.ABOVE, 0o711, os.getuid(), os.getgid(), made=True),
        RequiredPath(f"{top}/a/b", PathKind.FOLDER, 0o2750, os.getuid(), os.getgid(), made=True, entries=2),
        RequiredPath(str(top), PathKind.ABOVE),
    ]
    notes: list[str] = []
    missing_paths.create_missing(places, missing_paths.decide_all(places), notes)
    modes = {Path(p.path).name: Path(p.path).stat().st_mode for p in places[:3]}
    assert modes == {"a": stat.S_IFDIR | 0o711, "b": stat.S_IFDIR | 0o2750, "fifo": stat.S_IFIFO | 0o640}
    assert len(notes) == 3
    assert "2 file(s) that it had are not in the snapshot" in notes[1]


def test_two_restores_make_the_same_folders_at_once(top: Path, monkeypatch) -> None:
    places = [
        RequiredPath(f"{top}/{name}", PathKind.FOLDER, 0o750, os.getuid(), os.getgid(), made=True)
        for name in ("a", "a/b")
    ]
    decided = missing_paths.decide_all(places)

    def list_after_other_restore(folder):
        monkeypatch.undo()
        missing_paths.create_missing(places, decided, [])
        return os.listdir(folder)

    monkeypatch.setattr(os, "listdir", list_after_other_restore)
    notes: list[str] = []
    missing_paths.create_missing(places, decided, notes)
    assert notes == [], "the other restore was the first"
    modes = {str(path): stat.S_IMODE(path.stat().st_mode) for path in top.rglob("*")}
    assert modes == {place.path: 0o750 for place in places}


def test_no_link_is_followed_that_somebody_has_put_in_the_way(top: Path) -> None:
    elsewhere = top / "elsewhere"
    elsewhere.mkdir()
    top.chmod(0o777)
    places = [RequiredPath(f"{top}/link/made", PathKind.FOLDER, made=True)]
    decided = missing_paths.decide_all(places)
    (top / "link").symlink_to(elsewhere)
    assert "symbolic link" in missing_paths.decide_all(places)[0].why
    with pytest.raises(OSError, match="symbolic link"):
        missing_paths.create_missing(places, decided, [])
    assert list(elsewhere.iterdir()) == []


def test_an_older_snapshot_has_places_too() -> None:
    listener = {"kind": "unix", "state": "", "local": "/tmp/pymp-x/listener", "remote": ""}
    abstract = {"kind": "unix", "state": "", "local": "@/tmp/hidden/x", "remote": ""}
    found = required_paths.from_metadata(tree_facts(directories=["/srv"], sockets=[listener, abstract]))
    assert {p.path: (p.need, p.made) for p in found} == {
        "/srv": (PathKind.FOLDER, False),
        "/tmp/pymp-x": (PathKind.ABOVE, True),
    }
