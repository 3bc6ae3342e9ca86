"""Files whose name is deleted while they have another one."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.special import deleted_links as linked_files
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.tree import TreeProcess

JOB = """
import os, sys, time
os.chdir(sys.argv[1])
exec(sys.argv[2])
print('ready', flush=True); time.sleep(600)
"""

Start = Callable[[str], int]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Starts a process that executes some code in a folder; returns its pid."""
    started = []

    def begin(code: str) -> int:
        process = subprocess.Popen([sys.executable, "-c", JOB, tmp_path, code], stdout=subprocess.PIPE)
        started.append(process)
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        return process.pid

    yield begin
    for process in started:
        process.kill()
        process.communicate()


def findings(pid: int) -> list[Finding]:
    return list(linked_files.findings("pid 1", pid, procfs.descriptors(pid), procfs.mappings(pid)))


def test_only_what_is_written_and_has_no_name_near_is_refused(start: Start, tmp_path: Path) -> None:
    """One with a name beside it, one elsewhere, one with none, one that is really called so, a memfd."""
    (tmp_path / "far").mkdir()
    pid = start("""
kept = [open(name, 'w') for name in ('near', 'linked', 'gone', 'odd (deleted)')]
os.link('near', 'beside'); os.link('linked', 'far/linked')
for name in 'near', 'linked', 'gone': os.unlink(name)
kept.append(os.memfd_create('x'))
""")
    (found,) = findings(pid)
    assert (found.severity, found.evidence) == (
        Severity.REFUSAL,
        f"pid 1 fd 4 -> {tmp_path}/linked (deleted)",
    )


def test_the_advice_names_a_folder_and_a_name_that_are_free(start: Start, tmp_path: Path) -> None:
    (tmp_path / "far").mkdir()
    pid = start("""
os.mkdir("it's gone")
kept = [open(name, 'w') for name in ("it's gone/x", 'taken')]
os.link("it's gone/x", 'far/x'); os.link('taken', 'far/taken')
os.unlink("it's gone/x"); os.unlink('taken'); os.rmdir("it's gone"); open('taken', 'w')
""")
    told = findings(pid)
    assert len(told) == 2
    for one in told:
        subprocess.run(["bash", "-c", one.fix.partition(": ")[2]], check=True)
    assert findings(pid) == []
    assert (tmp_path / "it's gone" / "x").samefile(tmp_path / "far" / "x")


def test_a_copy_is_known_by_the_file_as_it_was(start: Start, tmp_path: Path) -> None:
    """Two processes read it: it is copied once. One that is written is not."""
    (tmp_path / "far").mkdir()
    (tmp_path / "images").mkdir()
    for name in "read", "written":
        (tmp_path / name).write_text(name)
        os.link(tmp_path / name, tmp_path / "far" / name)
    pids = [start("kept = open('read'), open('written')"), start("kept = open('read'), open('written', 'a')")]
    for name in "read", "written":
        (tmp_path / name).unlink()
    linked_files.prepare(tmp_path / "images", [TreeProcess(pid, pid) for pid in pids])
    (image,) = (tmp_path / "images").glob("ghost-file-*.img")
    assert image.read_bytes().endswith(b"read")
    seen = (tmp_path / "far" / "read").stat()
    kind, *facts, _ = (tmp_path / "images" / linked_files.LINKS_FILE).read_text().split()
    assert (kind, *map(int, facts)) == ("copied", seen.st_dev, seen.st_ino, 4, seen.st_mtime_ns)


def remapped(folder: Path, number: int, deleted: str) -> None:
    """Images of one file that criu has linked."""
    header = b"\0" * 4
    entry, remap = (
        images.message("fdinfo", "file_entry"),
        images.message("remap_file_path", "remap_file_path_entry"),
    )
    files = [entry(type=1, id=7), entry(type=1, id=number)]
    for file, name in zip(files, (deleted, f"{deleted}.link"), strict=True):
        file.reg.id, file.reg.flags, file.reg.pos, file.reg.name = file.id, 0, 0, name
        file.reg.fown.SetInParent()
        for field in "uid", "euid", "signum", "pid_type", "pid":
            setattr(file.reg.fown, field, 0)
    for name, entries in (
        ("files", files),
        ("remap-fpath", [remap(orig_id=7, remap_id=number, remap_type=0)]),
    ):
        (folder / f"{name}.img").write_bytes(header)
        images.store(folder / f"{name}.img", entries)


def test_a_name_that_came_after_the_look_is_found_in_the_pause(tmp_path: Path) -> None:
    (tmp_path / "new\nname").write_text("x")
    seen = (tmp_path / "new\nname").stat()
    remapped(tmp_path, 9, f"{tmp_path}/old")
    (tmp_path / "links").write_text(f"link 9 {seen.st_dev} {seen.st_ino} 1 {seen.st_mtime_ns}\n")
    linked_files.patch_images(tmp_path, Path("/"))
    (file,) = images.load(tmp_path / "files.img", "fdinfo", "file_entry")
    assert file.reg.name == f"{tmp_path}/new\nname"
    assert images.load(tmp_path / "remap-fpath.img", "remap_file_path", "remap_file_path_entry") == []


@pytest.mark.parametrize("mode", ["r", "a"])
def test_a_file_that_lost_its_name_after_the_look(start: Start, tmp_path: Path, mode: str) -> None:
    (tmp_path / "far").mkdir()
    (tmp_path / "old").write_text("a batch")
    os.link(tmp_path / "old", tmp_path / "far" / "x")
    pid, seen = start(f"kept = open('old', '{mode}')"), (tmp_path / "old").stat()
    (tmp_path / "old").unlink()
    remapped(tmp_path, 9, f"{tmp_path}/old")
    (tmp_path / "links").write_text(f"link 9 {seen.st_dev} {seen.st_ino} 7 {seen.st_mtime_ns}\n")
    if mode == "a":
        with pytest.raises(linked_files.NamelessFileError):
            linked_files.patch_images(tmp_path, Path("/"), [TreeProcess(pid, pid)])
    else:
        linked_files.patch_images(tmp_path, Path("/"), [TreeProcess(pid, pid)])
        (remap,) = images.load(tmp_path / "remap-fpath.img", "remap_file_path", "remap_file_path_entry")
        assert (tmp_path / f"ghost-file-{remap.remap_id:x}.img").read_bytes().endswith(b"a batch")


def test_a_copy_of_what_has_changed_does_not_count(tmp_path: Path) -> None:
    remapped(tmp_path, 9, f"{tmp_path}/old")
    (tmp_path / "links").write_text("copied 1 2 3 4 70000\nlink 9 1 2 3 5\n")
    with pytest.raises(linked_files.NamelessFileError):
        linked_files.patch_images(tmp_path, Path("/"))
    (tmp_path / "links").write_text("copied 1 2 3 4 70000\nlink 9 1 2 3 4\n")
    linked_files.patch_images(tmp_path, Path("/"))
    (remap,) = images.load(tmp_path / "remap-fpath.img", "remap_file_path", "remap_file_path_entry")
    assert (remap.remap_type, remap.remap_id) == (1, 70000)


def test_what_is_deleted_on_nfs_is_copied_in_the_pause(tmp_path: Path) -> None:
    """Its name lasts as long as it is open."""
    deleted = tmp_path / f".nfs{7:024x}"
    remapped(tmp_path, 9, str(deleted))
    (tmp_path / "links").write_text("link 9 1 2 3 4\n")
    with pytest.raises(linked_files.NamelessFileError, match="No such file"):
        linked_files.patch_images(tmp_path, Path("/"))
    deleted.write_text("last words")
    with pytest.raises(linked_files.NamelessFileError, match="has been replaced"):
        linked_files.patch_images(tmp_path, Path("/"))
    (tmp_path / "links").write_text(f"link 9 {deleted.stat().st_dev} {deleted.stat().st_ino} 3 4\n")
    linked_files.patch_images(tmp_path, Path("/"))
    (remap,) = images.load(tmp_path / "remap-fpath.img", "remap_file_path", "remap_file_path_entry")
    assert remap.remap_type == 1
    assert (tmp_path / f"ghost-file-{remap.remap_id:x}.img").read_bytes().endswith(b"last words")


def test_a_descriptor_that_is_reused_during_the_check_is_not_refused(tmp_path: Path) -> None:
    (tmp_path / "far").mkdir()
    with (tmp_path / "gone").open("w") as gone, (tmp_path / "far/log").open("w") as log:
        (tmp_path / "gone").unlink()
        listed = [entry for entry in procfs.descriptors(os.getpid()) if entry.fd == gone.fileno()]
        os.dup2(log.fileno(), gone.fileno())
        assert list(linked_files.findings("pid 1", os.getpid(), listed, [])) == []


def test_a_file_that_loses_its_last_name_during_the_check_is_not_refused(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A semaphore does so between sem_open and sem_unlink."""
    pid = start("kept = open('first', 'w'); os.link('first', 'second'); os.unlink('first')")
    search = linked_files.other_name

    def search_too_late(*arguments):
        (tmp_path / "second").unlink()
        return search(*arguments)

    monkeypatch.setattr(linked_files, "other_name", search_too_late)
    assert findings(pid) == []
    assert not (tmp_path / "second").exists()
