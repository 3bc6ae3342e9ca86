"""What is known of files: build-ids, digests, and when a digest counts."""

from __future__ import annotations

import mmap
import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest
from blake3 import blake3

from cw_snapshot.snapshot.files import contents as carried_files
from cw_snapshot.snapshot.files import records as file_records
from cw_snapshot.snapshot.files.build_ids import build_id
from cw_snapshot.snapshot.files.contents import FileContents
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.restore.comparison import (
    FilesDifferError,
    decide_all,
    inspect_file,
    refuse_if_needed,
)
from cw_snapshot.snapshot.files.restore.file_changes import ImageEdit, WriteStoredFile, apply
from cw_snapshot.snapshot.files.restore.rules import FileAction, FilePolicy
from cw_snapshot.snapshot.files.take import file_capture as file_evidence
from cw_snapshot.snapshot.files.take.file_capture import CapturedFiles, PauseSpentError
from cw_snapshot.snapshot.kernel import procfs, tree
from cw_snapshot.snapshot.preflight.prediction import tree_size
from tests.support.snapshot.file_capture import ROOT, completed, content, record


@pytest.fixture
def tmp_path(lasting: Path) -> Path:
    return lasting


def evidence(path: Path, flags: int = 1, mapped: bool = False) -> FileRecord:
    found = file_evidence.capture_in_pause([record(path, flags)], ROOT, {str(path)} if mapped else set())
    return replace(completed(found)[0], carried="")  # as if it were larger


def nothing(_: FileRecord, target: int) -> None:
    raise AssertionError(target)


def from_memory(found: CapturedFiles) -> WriteStoredFile:
    def pour(record: FileRecord, target: int) -> None:
        os.write(target, content(found.carried[record.carried]))

    return pour


@pytest.fixture
def shared_memory() -> Iterator[Path]:
    path = Path(f"/dev/shm/cw-test-{os.getpid()}")
    yield path
    path.unlink(missing_ok=True)


@pytest.mark.slow
def test_holes_are_not_carried(shared_memory: Path) -> None:
    size = (200 << 20) + 5
    with shared_memory.open("wb") as file:
        file.write(b"first")
        file.seek(100 << 20)
        file.write(os.urandom(10000))
        file.truncate(size)
    found = file_evidence.capture_in_pause([record(shared_memory, flags=2)], ROOT, set())
    (carried,) = found.carried.values()
    assert sum(size for _, size in carried.runs()) == 4 * 4096
    assert content(carried) == shared_memory.read_bytes()
    (seen,) = completed(found)
    assert not seen.sampled
    assert decide_all([replace(seen, mtime_ns=1)], FilePolicy.REFUSE)[0].act is FileAction.USE
    with shared_memory.open("r+b") as file:
        file.seek(150 << 20)
        file.write(b"x")
    assert decide_all([replace(seen, mtime_ns=1)], FilePolicy.REFUSE)[0].act is FileAction.REFUSE


def test_the_bytes_of_a_carried_file_in_any_pieces() -> None:
    data = os.urandom(3 * 4096 + 5)
    carried = FileContents([(0, data[:8192]), (8192, data[8192:])], len(data))
    assert carried.runs() == [(0, 8192), (8192, 8192)]
    buffer = memoryview(bytearray(3 * 4096))
    carried.read_into(4096, buffer)
    assert bytes(buffer) == (data[4096:] + bytes(4096))[: len(buffer)]
    assert carried.digest() == blake3(data).hexdigest()


def test_reading_ends_with_the_pause(shared_memory: Path) -> None:
    shared_memory.write_bytes(b"shared")
    with pytest.raises(PauseSpentError, match=shared_memory.name):
        file_evidence.capture_in_pause([record(shared_memory)], ROOT, set(), timedelta)


def test_what_is_carried_is_seen_before(shared_memory: Path) -> None:
    pid = os.getpid()
    with shared_memory.open("wb") as file:
        file.write(bytes(1 << 20))
        file.truncate(1 << 30)
    with shared_memory.open("rb"):
        assert not carried_files.writable_tmpfs_files(pid, procfs.descriptors(pid), [])
    before = tree_size.read(tree.find(pid))
    with shared_memory.open("r+b") as file:
        (found,) = carried_files.writable_tmpfs_files(pid, procfs.descriptors(pid), [])
        assert (found.size, found.stored_bytes, found.mapped) == (1 << 30, 1 << 20, False)
        assert found.where == f"fd {file.fileno()} -> {shared_memory}"
        with mmap.mmap(file.fileno(), 1 << 20) as view:
            view[:4096] = b"x" * 4096
            (found,) = carried_files.writable_tmpfs_files(pid, procfs.descriptors(pid), procfs.mappings(pid))
            assert found.mapped
            after = tree_size.read(tree.find(pid))
    assert after.carried_bytes == before.carried_bytes + (1 << 20)
    assert after.shared_bytes == before.shared_bytes
    assert after.mappings >= 10


def test_build_id_is_that_of_the_toolchain(tmp_path: Path) -> None:
    source = tmp_path / "x.c"
    source.write_text("int x;")
    library = tmp_path / "x.so"
    identity = "0123456789abcdef0123456789abcdef01234567"
    command = ["gcc", "-shared", "-fPIC", f"-Wl,--build-id=0x{identity}", "-o", library, source]
    subprocess.run(command, check=True)
    assert build_id(library) == identity
    assert build_id(source) == ""


def test_digest_of_a_prefix(tmp_path: Path) -> None:
    path = tmp_path / "log"
    path.write_text("abc")
    before = evidence(path)
    assert before.digest
    with path.open("a") as file:
        file.write("def")
    now = inspect_file(before)
    assert now.size == 6
    assert now.same_prefix
    path.write_text("aXcdef")
    assert inspect_file(before).same_prefix is False


def test_a_file_that_changes_while_it_is_digested_is_not_known(tmp_path: Path) -> None:
    path = tmp_path / "big"
    path.write_bytes(os.urandom((1 << 20) + 1))
    stopped = file_evidence.capture_in_pause([record(path)], ROOT, set())
    assert stopped.records[0].digest == "", "too large to be read during the stop"
    assert completed(stopped)[0].digest
    path.write_bytes(b"changed")
    assert completed(stopped)[0].digest == ""


def test_a_file_that_is_replaced_before_it_is_digested_is_not_known(tmp_path: Path) -> None:
    path, other = tmp_path / "data", tmp_path / "other"
    path.write_bytes(b"as it was")
    stopped = file_evidence.capture_in_pause([record(path, flags=0)], ROOT, set())
    other.write_bytes(b"as it is!")
    times = path.stat().st_atime_ns, path.stat().st_mtime_ns
    other.replace(path)
    (seen,) = completed(stopped)
    assert (seen.digest, seen.mtime_ns) == ("", times[1])
    (decision,) = decide_all([seen], FilePolicy.REFUSE)
    assert decision.act is FileAction.REFUSE
    assert "replaced or written to" in decision.why
    os.utime(path, ns=times)
    assert completed(stopped)[0].digest == "", "times alone do not make it the same"


def test_a_name_that_is_not_utf_8(tmp_path: Path) -> None:
    path = tmp_path / os.fsdecode(b"caf\xe9")
    path.write_text("before")
    assert file_records.absolute(os.fsencode(path)) == str(path)
    seen = evidence(path)
    path.write_text("before and after")
    edits = apply(
        decide_all([seen], FilePolicy.REDIRECT),
        write_stored=nothing,
        redirect_to=tmp_path / "elsewhere",
        tag="t",
        notes=[],
    )
    name = edits[1].name
    assert name is not None
    assert name.encode().endswith(rb"caf\xe9")
    assert Path(name).read_text() == "before"


@pytest.mark.parametrize(("make", "what"), [(os.mkfifo, "a FIFO"), (os.mkdir, "a directory")])
@pytest.mark.parametrize("flags", [0, 1, os.O_WRONLY | os.O_APPEND])
def test_what_is_no_file_is_refused_and_not_opened(
    tmp_path: Path, make: Callable[[Path], None], what: str, flags: int
) -> None:
    path = tmp_path / "data"
    path.write_text("")
    seen = evidence(path, flags)
    path.unlink()
    make(path)
    for policy in FilePolicy:
        (decision,) = decide_all([seen], policy, own_log=str(path))
        assert decision.act is FileAction.REFUSE
        assert decision.why == f"it is {what} now"


def test_a_file_that_can_t_be_rewritten_stays_as_it_is(shared_memory: Path) -> None:
    shared_memory.write_bytes(b"shared")
    found = file_evidence.capture_in_pause([record(shared_memory)], ROOT, set())
    shared_memory.write_bytes(b"other!")
    decisions = decide_all(found.records, FilePolicy.REWIND)

    def fails(_: FileRecord, target: int) -> None:
        os.write(target, b"sh")
        raise OSError("no space")

    notes: list[str] = []
    with pytest.raises(OSError, match="no space"):
        apply(decisions, write_stored=fails, redirect_to=None, tag="t", notes=notes)
    assert shared_memory.read_bytes() == b"other!"
    assert list(shared_memory.parent.glob(f"{shared_memory.name}*")) == [shared_memory]
    assert notes == []


def test_samples_prove_a_difference_and_never_sameness(tmp_path: Path) -> None:
    path = tmp_path / "dataset"
    with path.open("wb") as file:
        file.truncate(file_evidence.FULL_DIGEST_BYTES + 1)
    seen = evidence(path, flags=0)
    assert seen.sampled
    assert decide_all([seen], FilePolicy.REFUSE)[0].act is FileAction.USE
    with path.open("r+b") as file:
        file.seek((1 << 20) - 5)  # between two samples
        file.write(b"x")
    (decision,) = decide_all([seen], FilePolicy.REFUSE)
    assert decision.act is FileAction.REFUSE
    assert f"touch -d @{seen.mtime_ns // 10**9}." in decision.why
    subprocess.run(["sh", "-c", decision.why.partition("back: ")[2]], check=True)
    assert path.stat().st_mtime_ns == seen.mtime_ns
    assert decide_all([seen], FilePolicy.REFUSE)[0].act is FileAction.USE


def test_times_prove_nothing_for_a_mapped_file(tmp_path: Path) -> None:
    path = tmp_path / "mapped"
    path.write_bytes(bytes((1 << 20) + 1))
    seen = evidence(path, mapped=True)
    assert seen.mapped
    assert seen.digest == "", "it can change while it is read and show the same times"
    assert decide_all([seen], FilePolicy.REFUSE)[0].act is FileAction.REFUSE


def test_a_temporary_file_that_is_deleted_right_after_the_pause(shared_memory: Path) -> None:
    shared_memory.write_bytes(b"a batch")
    with ExitStack() as holding:
        stopped = file_evidence.capture_in_pause(
            [record(shared_memory, flags=0)], ROOT, set(), holding=holding
        )
        shared_memory.unlink()
        carried = file_evidence.capture_after_pause(stopped, ROOT).carried
    assert [content(data) for data in carried.values()] == [b"a batch"]


def test_files_on_a_tmpfs_are_carried() -> None:
    path = Path(f"/dev/shm/cw-test-{os.getpid()}")
    path.write_bytes(b"shared")
    try:
        found = file_evidence.capture_in_pause([record(path), record(path, flags=0, id=2)], ROOT, set())
        assert [content(data) for data in found.carried.values()] == [b"shared"]
        assert [r.carried for r in found.records] == ["file/0", "file/0"], "one file, whoever opened it"
        path.unlink()
        decisions = decide_all(found.records, FilePolicy.REFUSE)
        assert [d.act for d in decisions] == [FileAction.CREATE, FileAction.CREATE]
        apply(decisions, write_stored=from_memory(found), redirect_to=None, tag="t", notes=[])
        assert path.read_bytes() == b"shared"
    finally:
        path.unlink(missing_ok=True)


@pytest.mark.parametrize("reversible", [False, True])
def test_rewriting_does_not_reach_into_a_stranger_s_mapping(reversible: bool) -> None:
    path = Path(f"/dev/shm/cw-test-{os.getpid()}")
    saved = path.with_name(f".{path.name}.cw-t")
    path.write_bytes(b"shared")
    try:
        found = file_evidence.capture_in_pause([record(path)], ROOT, set())
        path.write_bytes(b"other!")
        with path.open("rb") as stranger, mmap.mmap(stranger.fileno(), 0, prot=mmap.PROT_READ) as seen:
            decisions = decide_all(found.records, FilePolicy.REWIND)
            assert [d.act for d in decisions] == [FileAction.REWRITE]
            stored = from_memory(found)
            apply(decisions, write_stored=stored, redirect_to=None, tag="t", notes=[], reversible=reversible)
            assert seen[:] == b"other!"
        assert path.read_bytes() == b"shared"
        copies = [one.read_bytes() for one in path.parent.glob(f".{path.name}.cw-*")]
        assert copies == [b"other!"] * reversible, "only a migration, which deletes it, keeps one in memory"
    finally:
        path.unlink(missing_ok=True)
        saved.unlink(missing_ok=True)


def test_rewind_saves_the_tail(tmp_path: Path) -> None:
    path = tmp_path / "out"
    path.write_text("before")
    seen = evidence(path)
    path.write_text("before and after")
    decisions = decide_all([seen], FilePolicy.REWIND)
    notes: list[str] = []
    edits = apply(decisions, write_stored=nothing, redirect_to=None, tag="snap", notes=notes)
    assert path.read_text() == "before"
    (tail,) = tmp_path.glob(".cw-replaced/*")
    assert tail.read_text() == " and after"
    assert edits == {1: ImageEdit(any_size=True)}
    assert str(tail) in notes[0]


def test_backups_are_out_of_the_jobs_sight(tmp_path: Path) -> None:
    paths = [tmp_path / folder / "results.csv" for folder in ("first", "second")]
    for path in paths:
        path.parent.mkdir()
        path.write_text("before")
        seen = evidence(path)
        for later in ("before and after", "before and again"):
            path.write_text(later)
            decisions = decide_all([seen], FilePolicy.REWIND)
            apply(decisions, write_stored=nothing, redirect_to=None, tag="t", notes=[], working=tmp_path)
        assert list(path.parent.iterdir()) == [path]
    assert sorted(tmp_path.rglob("results*")) == sorted(tmp_path.rglob("*.csv")) == paths
    kept = sorted(backup.read_text() for backup in tmp_path.glob(".cw-replaced/*"))
    assert kept == [" and after"] * 2 + [" and again"] * 2


def test_a_backup_is_a_hidden_file_where_its_folder_cannot_be_made(tmp_path: Path) -> None:
    path = tmp_path / "out"
    path.write_text("before")
    seen = evidence(path)
    path.write_text("before and after")
    (tmp_path / ".cw-replaced").symlink_to(".")
    apply(decide_all([seen], FilePolicy.REWIND), write_stored=nothing, redirect_to=None, tag="t", notes=[])
    assert (tmp_path / ".out.cw-tail-t").read_text() == " and after"


def test_keep_goes_on_at_the_new_end(tmp_path: Path) -> None:
    path = tmp_path / "out"
    path.write_text("before")
    sequential = evidence(path)
    elsewhere = replace(sequential, id=2, pos=3)
    path.write_text("before and after")
    edits = apply(
        decide_all([sequential, elsewhere], FilePolicy.KEEP),
        write_stored=nothing,
        redirect_to=None,
        tag="t",
        notes=[],
    )
    assert edits == {1: ImageEdit(any_size=True, pos=16), 2: ImageEdit(any_size=True)}
    assert path.read_text() == "before and after"


def test_redirect_copies_the_file_as_it_was(tmp_path: Path) -> None:
    path = tmp_path / "out"
    path.write_text("before")
    seen = evidence(path)
    path.write_text("before and after")
    target = tmp_path / "elsewhere"
    edits = apply(
        decide_all([seen], FilePolicy.REDIRECT), write_stored=nothing, redirect_to=target, tag="t", notes=[]
    )
    copy = target / str(path).lstrip("/")
    assert copy.read_text() == "before"
    assert path.read_text() == "before and after"
    assert edits == {1: ImageEdit(name=str(copy))}


def test_a_refusal_lists_every_file(tmp_path: Path) -> None:
    paths = [tmp_path / "one", tmp_path / "two"]
    for path in paths:
        path.write_text("before")
    seen = [replace(evidence(path), id=index) for index, path in enumerate(paths)]
    paths[0].write_text("before and after")
    paths[1].unlink()
    with pytest.raises(FilesDifferError) as caught:
        refuse_if_needed(decide_all(seen, FilePolicy.REFUSE))
    text = "\n".join(caught.value.evidence)
    assert "one: the file grew from 6 to 16 bytes" in text
    assert "two: it does not exist" in text
