"""Who can read a replica's folder, and whose folder a follower uses."""

import math
import os
import stat
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.errors import UsageError
from cw_snapshot.tensors import engine_names
from cw_snapshot.tensors.engine_names import EngineNames
from cw_snapshot.tensors.errors import WeightsFolderError
from cw_snapshot.tensors.folder import MODEL, FolderCopy
from cw_snapshot.tensors.replica import Replica
from tests.tensors.arrays import repository_in
from tests.tensors.trainer import NAME, Trainer, series_in

NOBODY = 65534


@pytest.fixture
def follow(tmp_path):
    repository = repository_in(tmp_path)
    Trainer(repository).step(0)
    return lambda folder, readers=None: Replica(
        series_in(repository), FolderCopy(folder, NAME, readers)
    ).stage()


def modes(folder):
    return [stat.S_IMODE(path.stat().st_mode) for path in (folder, folder / MODEL, folder / "config.json")]


def test_only_the_readers_that_were_named_can_read(follow, tmp_path):
    folder = tmp_path / "new" / "served"
    follow(folder)
    assert modes(folder) == [0o700, 0o600, 0o600]
    follow(folder, os.getgid())  # it has the version already
    assert modes(folder) == [0o750, 0o640, 0o640]
    follow(tmp_path / "open", "all")
    assert modes(tmp_path / "open") == [0o755, 0o644, 0o644]
    with pytest.raises(UsageError, match="a group's name"):
        follow(folder, "no such group")


def test_a_strict_umask_does_not_keep_the_readers_out(follow, tmp_path):
    before = os.umask(0o077)
    try:
        follow(tmp_path / "new" / "served", "all")
    finally:
        os.umask(before)
    assert stat.S_IMODE((tmp_path / "new").stat().st_mode) == 0o755
    assert modes(tmp_path / "new" / "served") == [0o755, 0o644, 0o644]


@pytest.mark.root
@pytest.mark.parametrize("trap", ["owner", "writable", "link", "link above"])
def test_root_uses_no_folder_that_another_user_controls(follow, tmp_path, trap):
    shared, private = tmp_path / "shm", tmp_path / "private"
    shared.mkdir()
    shared.chmod(0o1777)
    private.mkdir(0o700)
    folder = shared / "served"
    if trap.startswith("link"):
        folder.symlink_to(private)
    else:
        folder.mkdir()
        (folder / ".file").symlink_to(private / "file")
    if trap == "writable":
        folder.chmod(0o777)
    else:
        os.lchown(folder, NOBODY, NOBODY)
    with pytest.raises(WeightsFolderError, match=r"another user|other users|uid 65534"):
        follow(folder / "below" if trap == "link above" else folder)
    assert not list(private.iterdir())


def test_links_in_the_folder_are_not_followed(follow, tmp_path):
    folder, other = tmp_path / "served", tmp_path / "other"
    folder.mkdir(0o700)
    for name in (".file", ".next", "config.json"):
        (folder / name).symlink_to(other)
    follow(folder)
    assert not other.exists()


@given(st.integers(0, 200), st.binary(max_size=3) | st.sampled_from([b"[]", b"-1", b"null", b'"', b"9"]))
@settings(max_examples=300, derandomize=True, deadline=None)
def test_stored_names_for_engines_are_parsed_or_refused(at, noise):
    names = EngineNames({("experts", (2, 3)): [("first", (3,)), ("second", (3,))]}, ["other"])
    data = names.encode()
    assert EngineNames.among({engine_names.FILE: data}) == names
    with suppress(ValueError):
        for (_, shape), parts in EngineNames.among(
            {engine_names.FILE: data[:at] + noise + data[at + 1 :]}
        ).parts.items():
            assert math.prod(shape) == sum(math.prod(part) for _, part in parts)
