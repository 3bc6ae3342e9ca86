"""A large file is hashed once while it is unchanged, over as many takes as that needs."""

import os
import time

import pytest

from cw_snapshot.snapshot.files.take import whole_digests
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path

BLOCK = 1 << 20


@pytest.fixture
def blocks(tmp_path, monkeypatch):
    """The numbers of the blocks that are read. Each takes a second."""
    numbers = []
    real = whole_digests._hash_block
    monkeypatch.setattr(whole_digests, "_BLOCK_BYTES", BLOCK)
    monkeypatch.setattr(whole_digests._MEMORY, "_folder", lambda: tmp_path / "digests")
    monkeypatch.setattr(
        whole_digests, "_hash_block", lambda f, at: numbers.append(at // BLOCK) or real(f, at)
    )
    monkeypatch.setattr(time, "monotonic", lambda: len(numbers))
    return numbers


def digest(path, deadline=99):
    time.sleep(0.03)  # the file's times have settled
    with open_path(path) as file:
        return whole_digests.of_file(file, deadline)


def test_it_goes_on_where_time_ran_out_until_the_file_changes(tmp_path, blocks):
    model = tmp_path / "model"
    model.write_bytes(bytes(2 * BLOCK + 1))
    assert digest(model, deadline=2) == ""
    whole = digest(model)
    assert whole and digest(model, deadline=0) == whole
    assert blocks == [0, 1, 2]
    before = model.stat()
    model.write_bytes(bytes(2 * BLOCK) + b"x")
    os.utime(model, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert digest(model) != whole
