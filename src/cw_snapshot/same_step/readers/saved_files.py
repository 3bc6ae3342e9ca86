"""Lets a replay skip calls such as `torch.save(weights)`, whose values it lacks, by reusing their files.

1. In the first run, `save` notes the file's path, size and checksum.
2. Before a replay skips any step, `check_for` tests that the files of all steps to skip are unchanged. Until
   that is so, the ranks compute their steps.
3. In a skipped step, `_skip` leaves the file as it is, or copies it if the script now gives another path.

If the script has saved to one path twice, only the later file exists. Both saves can still be skipped if
nothing has read the earlier file, since such a reader would now get the later contents. The access time
proves that, on a local file system that keeps such times.

A save is a stop if it goes to an open file, is over 8 GiB, or if the script moves or changes the file in that
step, or has removed or changed its own earlier file of that path.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import ctypes
import os
import pickle
import shutil
import stat
import sys
import time
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Callable, NamedTuple

from ..journal import StepRecord
from ..reads_after_step import ReadsAfterStep
from ..state import marks
from ..state.changing_line import users_line
from ..step_log import StepLog
from .exported_values import NOT_COMPUTED

MOST_BYTES = 8 << 30
"""The rank reads each file once more for its checksum, while the others wait."""
_CHUNK_BYTES = 4 << 20
_MOST_PATHS = 4096
_SECONDS_AT_A_GATE = 2
"""How long a rank reads files at one gate. This is far below the time that the other ranks wait there."""
_LOCAL_FILE_SYSTEMS = (0xEF53, 0x58465342, 0x9123683E, 0x01021994, 0x794C7630)
"""ext4, XFS, Btrfs, tmpfs and overlayfs. On others, another node's read may not renew the access time."""


class SavedFile(NamedTuple):
    """The note of one save."""

    path: str
    size: int
    checksum: int
    replaces_unread: bool
    """Nothing has read the file of this rank's previous save to the path."""
    origin: int
    """A checksum of the script's line and of the tensors' shapes."""


class _SavedVersion(NamedTuple):
    """Changes whenever a file is written or replaced."""

    inode: int
    size: int
    mtime_ns: int


class _ChecksumProgress(NamedTuple):
    """How far a file has been read."""

    version: _SavedVersion | None
    remaining: Iterator[int]
    checksum: int


class _FileTimes(NamedTuple):
    written: _SavedVersion
    used: tuple[int, int] | None
    """The times of the last read and of the last link or rename; None if they prove nothing."""


def _times_of(path: str) -> _FileTimes | None:
    try:
        status = Path(path).stat()
    except OSError:
        return None
    if not stat.S_ISREG(status.st_mode):
        return None
    version = _SavedVersion(status.st_ino, status.st_size, status.st_mtime_ns)
    return _FileTimes(version, (status.st_atime_ns, status.st_ctime_ns))


def _version_of(path: str) -> _SavedVersion | None:
    times = _times_of(path)
    return times.written if times else None


def _running_checksums(path: str) -> Iterator[int]:
    """Yield the running checksum after each chunk of a file. The last value covers the whole file."""
    checksum = 0
    yield checksum
    with Path(path).open("rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            checksum = zlib.crc32(chunk, checksum)
            yield checksum


def _is_local(path: str) -> bool:
    statfs = (ctypes.c_long * 32)()  # `struct statfs` begins with the type
    has_failed = ctypes.CDLL(None).statfs(os.fsencode(path), statfs)
    return not has_failed and statfs[0] in _LOCAL_FILE_SYSTEMS


def _backdate_access(path: str, written_ns: int) -> int:
    """Set the access time before the last write, so that the next read renews it also under `relatime`."""
    with suppress(OSError):
        os.utime(path, ns=(written_ns - 2 * 10**9, written_ns))
    return Path(path).stat().st_atime_ns


def _checksum_and_watch_reads(path: str, written_ns: int) -> tuple[int, bool]:
    """Return a file's checksum, and whether its access time will show the next read."""
    unread_ns = _backdate_access(path, written_ns) if _is_local(path) else None
    *_, checksum = _running_checksums(path)
    # That read shows whether the file system keeps access times.
    accessed_ns = Path(path).stat().st_atime_ns
    if unread_ns is None or accessed_ns == unread_ns:
        return checksum, False
    backdated_ns = _backdate_access(path, written_ns)
    return checksum, backdated_ns < written_ns


class SavedFiles:
    """Runs a save and notes its file, or skips it."""

    def __init__(self, log: StepLog, late: ReadsAfterStep) -> None:
        self._log = log
        self._late_reads = late
        self.saver = ""
        """The name of the function that is saving to a path now; "" outside of a save."""
        self._is_tainted = False
        """Whether the save under way has read a tainted tensor."""
        self._step = 0
        self._count = 0
        """The number of saves in step `_step`."""
        self._after_last_save: dict[str, _FileTimes] = {}
        """Each file as this rank's last save has left it."""
        self._savers_in_step: dict[str, str] = {}
        """The function that has saved each path in this step."""
        self._intact: dict[str, _SavedVersion | None] = {}
        """Each file as it was when its checksum was found right for a replay."""
        self._copies: dict[str, str] = {}
        """For each path of the first run, the path that the replay has saved to in its place."""

    def note_read(self, tensors: Sequence[Any]) -> None:
        """Note that the save under way reads these tensors."""
        level = max(map(marks.level_of, tensors), default=marks.CLEAN)
        lacks_values = level == marks.HOLLOW or (level == marks.TAINTED and self._log.skipping)
        if lacks_values:
            self._log.refuse(f"{self.saver} {NOT_COMPUTED}")
        self._late_reads.note(tensors, self.saver)
        self._is_tainted |= level == marks.TAINTED

    def save(self, saver: str, value: Any, name: Any, call: Callable[[], Any]) -> Any:
        """Run or skip `call`, which saves `value` to the path `name`. A replay repeats a clean save."""
        log = self._log
        with log.guard:
            if self._step != log.step:
                self._step = log.step
                self._count = 0
            self._count += 1
            key = (saver, self._count)
            path = os.path.realpath(os.fsdecode(name))
            tensors = marks.tensors_in(value)
            shapes = [tensor.shape for tensor in tensors]
            origin = zlib.crc32(repr((users_line(sys._getframe()), shapes)).encode())
            if log.skipping and log.is_next(key):
                note = log.expect(key, saver)
                log.notes.append((key, note))
                return self._skip(note, path, origin)
            before = _times_of(path)
            self.saver = saver
            self._is_tainted = False
            self.note_read(tensors)  # a refusal comes before the file is emptied
        try:
            result = call()
        except BaseException as error:
            if self._is_tainted:
                log.cannot_skip(f"{saver} raises {type(error).__name__}")
            raise
        finally:
            self.saver = ""
        if self._is_tainted and not log.ban:
            with log.guard:
                log.expect(key, saver)
                log.notes.append((key, self._describe(saver, path, before, origin)))
        return result

    def check_step(self) -> None:
        """At the gate, make the step a stop if one of its files is no longer as its save has left it."""
        savers = self._savers_in_step
        self._savers_in_step = {}
        for path, saver in savers.items():
            if path not in self._after_last_save or _version_of(path) != self._after_last_save[path].written:
                self._log.cannot_skip(f"the script moves or changes {path}, which {saver} has written")

    def _describe(self, saver: str, path: str, before: _FileTimes | None, origin: int) -> SavedFile | None:
        """Return the note of a save that has just ended; None if its file can't be checked.

        :param before: the file's times before this save.
        """
        log = self._log
        after_last_save = self._after_last_save.pop(path, None)
        now = _times_of(path)
        was_changed = after_last_save and (not before or before.written != after_last_save.written)
        if was_changed:  # a replay would remove or change the file too, and then skip the save
            log.cannot_skip(f"{saver} writes {path} again, which was removed or changed")
        if now is None or now.written.size > MOST_BYTES:
            log.cannot_skip(
                f"{saver} writes {path}, which is no regular file of up to {MOST_BYTES >> 30} GiB"
            )
            return None
        _, size, written_ns = now.written
        try:
            checksum, shows_reads = _checksum_and_watch_reads(path, written_ns)
        except OSError as error:
            log.cannot_skip(f"{saver} writes {path}, which can't be read: {error.strerror}")
            return None
        after = _times_of(path)
        use_times = after.used if after and shows_reads else None
        self._after_last_save[path] = _FileTimes(written=now.written, used=use_times)
        self._savers_in_step[path] = saver
        if len(self._after_last_save) > _MOST_PATHS:
            oldest_path = next(iter(self._after_last_save))
            del self._after_last_save[oldest_path]
        replaces_unread = after_last_save is not None and after_last_save == before
        return SavedFile(path, size, checksum, replaces_unread, origin)

    def _skip(self, note: SavedFile, path: str, origin: int) -> None:
        """Let the first run's file stand for a save to `path`, or refuse the replay."""
        version = _version_of(note.path)
        if version is None or version != self._intact.get(note.path):
            self._log.refuse(f"{note.path} was removed or changed, and its save was to be skipped")
        is_new_name = path != note.path and note.path not in self._copies
        may_be_other_save = is_new_name and (origin != note.origin or os.path.lexists(path))
        if may_be_other_save:  # a copy would give this file the values of another
            self._log.refuse(f"{path} is saved, where the first run has made another save, to {note.path}")
        self._copies.setdefault(note.path, path)
        if self._copies[note.path] != path:
            self._log.refuse(f"{path} is saved, where the first run has overwritten {note.path}")
        if path != note.path:  # its name has the time in it, say
            shutil.copyfile(note.path, path)
        # Scripts find their newest checkpoint by these times.
        for touched_path in (path, Path(path).parent):
            with suppress(OSError):
                os.utime(touched_path)
        self._intact[note.path] = _version_of(note.path)
        self._after_last_save.pop(path, None)

    def check_for(self, records: Mapping[int, StepRecord], target: int) -> Callable[[int], bool]:
        """Return a test whether the saves after a step, up to `target`, can be skipped now."""
        self._intact = {}
        self._copies = {}
        # The check fills `self._intact` as it reads the files, and `_skip` relies on that.
        return _FileCheck(records, target, self._intact).all_there_after


class _FileCheck:
    """Compares files with the journal. A large file is read in parts, at several gates."""

    def __init__(
        self, records: Mapping[int, StepRecord], target: int, intact: dict[str, _SavedVersion | None]
    ) -> None:
        self._saves: list[tuple[int, SavedFile]] = []
        for step, record in sorted(records.items()):
            # A pickle names its classes, so records without a save need not be loaded.
            if step <= target and SavedFile.__name__.encode() in record.notes:
                notes = pickle.loads(record.notes)  # noqa: S301 - from this job
                self._saves += [(step, note) for _, note in notes if isinstance(note, SavedFile)]
        self._intact = intact
        self._progress: dict[str, _ChecksumProgress] = {}

    def all_there_after(self, step: int) -> bool:
        """Return whether the files of all saves after `step` are known to be intact by now."""
        newest: dict[str, SavedFile] = {}
        for save_step, saved in self._saves:
            if save_step <= step:
                continue
            # Something may have read the overwritten file, and would get the later one in a replay.
            if saved.path in newest and not saved.replaces_unread:
                return False
            newest[saved.path] = saved

        for path, saved in newest.items():
            version = _version_of(path)
            if version is None or version.size != saved.size:
                return False

        deadline = time.monotonic() + _SECONDS_AT_A_GATE
        return all(self._continue_checksum(saved, deadline) for saved in newest.values())

    def _continue_checksum(self, saved: SavedFile, deadline: float) -> bool:
        """Read on in a file, and return whether its checksum is right. False if the deadline comes first."""
        path = saved.path
        version = _version_of(path)
        if path not in self._progress or self._progress[path].version != version:
            self._progress[path] = _ChecksumProgress(version, _running_checksums(path), checksum=-1)
        _, remaining, checksum = self._progress[path]
        try:
            for checksum in remaining:
                self._progress[path] = _ChecksumProgress(version, remaining, checksum)
                if time.monotonic() > deadline:
                    return False
        except OSError:
            del self._progress[path]
            return False
        self._intact[path] = version
        return checksum == saved.checksum
