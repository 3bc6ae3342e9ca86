"""Which temporary entries are a job's, and the limits of the search."""

from __future__ import annotations

import mmap
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from datetime import timedelta

import pytest

from cw_snapshot.snapshot.files.temporary import listing, memory_search, ownership, selection, take
from cw_snapshot.snapshot.files.temporary.locations import TemporaryLocation, locations_of
from cw_snapshot.snapshot.files.temporary.memory_search import NameSearch
from cw_snapshot.snapshot.files.temporary.ownership import TemporaryFileOwnership
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT


@pytest.fixture
def knowing():
    """`knowing(*paths)` returns the pid of a process that has these in memory."""
    with ExitStack() as running:

        def start(*paths, code=""):
            command = [sys.executable, "-uSc", f"{code}\nprint(); open(0).read()", *paths]
            job = running.enter_context(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            )
            job.stdout.readline()
            return job.pid

        yield start


def begin():
    time.sleep(0.02)
    began = time.time()
    time.sleep(0.02)
    return began


def decided(top, pid, began, budget=memory_search.BUDGET_BYTES, uid=None):
    owner = TemporaryFileOwnership(
        [TemporaryLocation(str(top), top.name)], ROOT, uid or os.getuid(), began, ()
    )
    owner.list_candidates(in_pause=False)
    owner.search([pid], budget, is_stopped=True)
    return owner


def test_only_new_entries_that_the_job_knows_are_its_own(tmp_path, knowing):
    for name in ("data", "ray"):
        (tmp_path / name).mkdir()
    began = begin()
    for name in ("mine", "theirs", "datasets", "ray/session_1", "ray/session_2"):
        (tmp_path / name).mkdir()
    pid = knowing(tmp_path / "data", f"{tmp_path}//mine/file", tmp_path / "ray/session_2", "datasets")
    assert decided(tmp_path, pid, began).own == {f"{tmp_path}/mine", f"{tmp_path}/ray/session_2"}
    assert decided(tmp_path, pid, began, uid=os.getuid() + 1).own == set()


def test_a_search_that_ends_early_guesses_nothing(tmp_path, knowing):
    (tmp_path / "sync.lock").mkdir(0o700)
    owner = decided(tmp_path, knowing(), 0, budget=4096)
    assert (owner.own, owner.undecided) == (set(), {f"{tmp_path}/sync.lock"})


def test_an_earlier_jobs_precompiled_header_comes_along(tmp_path, knowing):
    headers = tmp_path / "torchinductor_ada/precompiled_headers"
    headers.mkdir(parents=True)
    for name in ("c7used.h", "c9unused.h"):
        (headers / name).touch()
    assert decided(tmp_path, knowing(headers / "c7used.h"), begin()).own == {f"{headers}/c7used.h"}


@pytest.mark.parametrize(
    ("memory", "known"),
    [
        (b"/tmp/run/x", {"tmp/run"}),
        (b"/tmp/runner\0", set()),
        (b"/tmp/features-12\0", set()),
        (b"/tmp/features-1-b\0", {"tmp/features-1-b"}),
        (b"/tmp/features-1GET", {"tmp/features-1"}),
    ],
)
def test_the_beginning_of_another_name_is_no_match(memory, known):
    search = NameSearch(["tmp/run", "tmp/features-1", "tmp/features-1-b"])
    search.search_bytes(memory)
    assert search.known == known


def test_tensors_do_not_use_up_the_search(knowing, monkeypatch):
    monkeypatch.setattr(memory_search, "_THOROUGH_BYTES", 0)
    code = "import os; weights = os.urandom(1 << 20) * 100; names = [f'tmp/object{n}x' for n in range(99999)]"
    search = NameSearch(["tmp/object50000x", "tmp/absent"], budget=50 << 20)
    monkeypatch.setattr(memory_search, "_STEP_COST", 1)
    assert search.search_memory([knowing(code=code)])
    assert search.known == {"tmp/object50000x"}


def test_a_crowded_folder_is_not_listed_to_its_end(tmp_path, knowing, monkeypatch):
    monkeypatch.setattr(listing, "MOST_ENTRIES", 10)
    monkeypatch.setattr(ownership, "MOST_NAMES", 10)
    for number in range(30):
        (tmp_path / str(number)).symlink_to("/usr")
    listed = listing.walk([[str(tmp_path)]], ROOT, os.getuid())
    assert (len(listed.entries), list(listed.unfinished)) == (10, [str(tmp_path)])
    assert decided(tmp_path, knowing(), 0).too_full == {str(tmp_path)}


@pytest.mark.parametrize(
    ("name", "is_private"),
    [
        ("4711", True),
        ("job4711", True),
        ("j4711", True),
        ("raj4711", False),
        ("ada.4711.0", True),
        ("47110", False),
        ("ada", False),
    ],
)
def test_a_tmpdir_is_the_batch_jobs_own_by_its_name(tmp_path, name, is_private):
    (tmp_path / name).mkdir()
    *_, location = locations_of([{}, {"TMPDIR": f"{tmp_path}/{name}/", "SLURM_JOB_ID": "4711"}], ROOT)
    assert (location.path, location.of_batch_job) == (f"{tmp_path}/{name}", is_private)


@pytest.mark.parametrize("tmpdir", ["", "/", "relative", "/no/such", "/proc/self", "/usr", "/tmp/"])
def test_some_values_make_no_tmpdir(tmpdir):
    locations = locations_of([{"TMPDIR": tmpdir, "HOME": "/usr/lib"}], ROOT)
    assert not any(location.is_tmpdir for location in locations)


@pytest.mark.parametrize("exceeded", [None, "IN_PAUSE_BYTES", "IN_PAUSE_FILES"])
def test_shared_memory_is_stored_as_in_the_pause(tmp_path, knowing, monkeypatch, exceeded):
    if exceeded:
        monkeypatch.setattr(selection, exceeded, 0)
    began = begin()
    with tempfile.NamedTemporaryFile(dir="/dev/shm", buffering=0) as block:
        block.write(b"old")
        time.sleep(0.05)  # a copy of a file that has just changed is not kept
        pids = [knowing(block.name)]
        files = take.TemporaryFiles(ROOT, pids, os.getuid(), began, ())
        files.survey(pids, ())
        files.prefetch()
        with mmap.mmap(block.fileno(), 0) as mapping:
            assert mapping[:] == b"old"  # after this read, the write causes no fault and sets no time
            mapping[:] = b"new"
        files.start_listing()
        files.at_stop((), lambda: timedelta.max)
        streams = files.capture(tmp_path, pids, in_pause=False)
    stored = [bytes(part) for stream in streams.values() for _, part in stream.parts]
    assert b"new" in stored and b"old" not in stored
    assert not [finding for finding in files.findings if block.name in finding.evidence]
