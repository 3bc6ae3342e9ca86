"""Stores a job's temporary files and folders as they are in the pause.

A job may have closed a file in /tmp, /dev/shm or its TMPDIR, and open it again later. criu knows only the
files that are "held": open or mapped. This module stores the closed ones. Other programs write in those
folders too, so a new entry is only a "candidate" until its name is found in the job's memory. Then it is the
job's "own" (:mod:`.ownership`).

1. While the job runs, `survey` finds its files, and `prefetch` copies them.
2. In the pause, `start_listing` lists the folders again, beside criu's dump. `at_stop` then copies what has
   changed, what is in /dev/shm, and the new candidates.
3. After the pause, `capture` searches the shadows, pipes and sockets for the names of those candidates. It
   packs the copies of the job's own files into "streams", the named blobs of a snapshot, and omits the
   others.

A listed entry's `top` is the own or candidate path from which the listing reached it. A "place" is a folder,
FIFO or socket path that a restore needs or recreates.
"""

from __future__ import annotations

import os
import stat
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path, PurePosixPath
from posixpath import dirname
from typing import TYPE_CHECKING

from cw_snapshot._system.threads import in_daemon_thread
from cw_snapshot.snapshot.files.access.owner import OwnerAccess
from cw_snapshot.snapshot.files.container import areas
from cw_snapshot.snapshot.files.container.changes_format import SET_ID
from cw_snapshot.snapshot.files.contents import FileContents
from cw_snapshot.snapshot.files.records import FileRecord, is_volatile, is_within
from cw_snapshot.snapshot.files.take.file_capture import PauseSpentError
from cw_snapshot.snapshot.files.take.large_files import copy_budget
from cw_snapshot.snapshot.files.take.required_paths import (
    TEMPORARY_KEY,
    PathKind,
    RequiredPath,
    inspect_paths,
)
from cw_snapshot.snapshot.files.temporary import left_files, listing, memory_search, ownership
from cw_snapshot.snapshot.files.temporary.copies import TemporaryCopies
from cw_snapshot.snapshot.files.temporary.listing import ListedEntry, TemporaryListing
from cw_snapshot.snapshot.files.temporary.locations import SHARED_MEMORY, environment_of, locations_of
from cw_snapshot.snapshot.files.temporary.ownership import COMPILE_CACHE, TemporaryFileOwnership
from cw_snapshot.snapshot.findings import LEFT_BEHIND, Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import exists, stat_path

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import MetadataParts

MOST_BYTES = 256 << 20
IN_PAUSE_BYTES = 64 << 20
IN_PAUSE_FILES = 1024
_SEARCH_IN_PAUSE_BYTES = 128 << 20
"""How much memory a migration's pause searches: about 60 ms."""
_MOST_WARNINGS = 16
_MOST_SHARED = 64
_MOST_SHARED_LENGTH = 256
_QUEUES = ("pipes-data.img", "sk-queues.img")
"""criu's images with the unread bytes of the job's pipes and sockets."""
_LONGEST_WAIT = timedelta(hours=1)
_LACKING = Finding(
    LEFT_BEHIND,
    Severity.WARNING,
    "temporary files of the job are left behind, and another node won't have them",
    fix=f"the limit for each node is {listing.MOST_ENTRIES} files and {MOST_BYTES >> 20} MiB. If the job "
    "needs more, keep them outside TMPDIR, on a shared file system",
)
_MAYBE_LACKING = replace(
    _LACKING,
    what="temporary files that may be the job's are left behind",
    fix="give the job a TMPDIR of its own: `export TMPDIR=$(mktemp -d)` in its script",
)
_MAYBE_STALE = replace(
    _LACKING,
    what="closed files in /dev/shm are copied outside the pause, so their copies are wrong if the job writes "
    "them through a mapping during the take",
    fix=f"the pause copies {IN_PAUSE_FILES} files and {IN_PAUSE_BYTES >> 20} MiB. Have the job keep such "
    "files mapped, or keep them on a disk",
)
_NOT_REMADE = replace(
    _LACKING,
    what="the job's user could not make its TMPDIR again, so a restore needs that folder",
    fix="have it made before the restore, or let users create folders beside it",
)


class TemporaryFiles:
    """Finds and reads one tree's temporary files, with the credentials of its user. Call the methods in the
    order they are defined. A migration calls them twice, and its second round leaves out the streams that the
    first has sent.

    :param began: when the job started, in seconds since 1970.
    :param shared: folders that are known not to be the job's.
    """

    def __init__(
        self, root: Root, pids: Iterable[int], uid: int, began: float, shared: Collection[str]
    ) -> None:
        self._root = root
        self._uid = uid
        self._began = began
        self._began_ms = max(0, round(began * 1000))
        self._shared = shared
        self.access = OwnerAccess(root, uid)

        # Where to look, and what has been found there.
        locations = self.access.call(partial(locations_of, [*map(environment_of, pids)], root))
        if isinstance(root, ContainerRoot):  # a container's own files are all stored
            container_areas = areas.of_container(root)
            locations = [location for location in locations if not container_areas.is_stored(location.path)]
        self.tmpdirs = [location.path for location in locations if location.is_tmpdir]
        self._ownership = TemporaryFileOwnership(locations, root, uid, began, shared)
        self._copies = TemporaryCopies(root)
        self._listing = TemporaryListing()
        self._listing_done: Future[None] | None = None
        self._read_in_pause: set[str] = set()
        self._held: Collection[str] = ()
        self._argument_paths: set[str] = set()
        """The job's arguments that are paths below a TMPDIR, such as a data set that was staged there."""

        # What goes into the snapshot.
        self._records: list[FileRecord] = []
        self._budget: int | None = None
        """The limit on the total size of the stored files; None until a file is first chosen."""
        self._stored: set[str] = set()
        """The paths of the closed files that are stored, or would be."""
        self._places: list[RequiredPath] = []
        """The folders and FIFOs that a restore makes again."""
        self.findings: list[Finding] = []

    # -- before the pause ---------------------------------------------------------------

    def survey(self, pids: Collection[int], held: Collection[str]) -> None:
        """Find the running job's files, and predict what will be left behind. No file is read.

        :param held: the paths that the job has open or mapped.
        """
        self._held = held
        working_folders = []
        prefixes = tuple(f"{tmpdir}/" for tmpdir in self.tmpdirs)
        for pid in pids:
            with suppress(OSError):  # it has exited
                # `add_held` takes paths of files, and looks at their folders.
                working_folders.append(os.readlink(procfs.PROC / str(pid) / "cwd") + "/.")
                command = os.fsdecode((procfs.PROC / str(pid) / "cmdline").read_bytes())
                words = (word.rpartition("=")[2] for word in command.split("\0"))
                self._argument_paths.update(
                    os.path.normpath(word) for word in words if word.startswith(prefixes)
                )

        def find_candidates() -> None:
            self._ownership.add_private_tmpdirs()
            self._ownership.add_held([*held, *working_folders])
            self._ownership.list_candidates(ownership.MOST_NAMES, held)

        self.access.call(find_candidates)
        self._ownership.search(pids, memory_search.BUDGET_BYTES, is_stopped=False)
        self.access.call(self._update_listing)
        chosen = self._choose_files()
        expected_in_pause = _fitting_the_pause(filter(_may_change_unnoticed, chosen))
        self._record_outcome(chosen, {entry.path for entry in expected_in_pause})

    def prefetch(self) -> None:
        self._copies.drop_outdated(self._listing.entries.values())
        self._copy_missing(self._choose_files())

    # -- in the pause -------------------------------------------------------------------

    def start_listing(self) -> None:
        """List the stopped job's folders in the background, while criu dumps it."""

        def list_again() -> None:
            self._ownership.list_candidates(ownership.MOST_NAMES_IN_PAUSE)
            self._update_listing()

        self._listing_done = in_daemon_thread(partial(self.access.call, list_again))

    def at_stop(self, held: Collection[str], left: Callable[[], timedelta]) -> None:
        """Copy the files that have changed, and those that may be the job's.

        :param left: returns the time left in the pause.
        """
        assert self._listing_done is not None, "start_listing() comes first"
        try:
            self._listing_done.result(min(left(), _LONGEST_WAIT).total_seconds())
        except TimeoutError as error:
            raise PauseSpentError(path="the job's temporary folders") from error
        self._held = held
        files = self._closed_files()
        self._copies.drop_outdated(files)
        job_files = self._choose_files()
        candidates = [entry for entry in files if not self._ownership.is_own(entry.path)]
        to_store = job_files + candidates
        to_copy = [entry for entry in to_store if _may_change_unnoticed(entry) or not self._copies.has(entry)]
        self._read_in_pause = set()

        def copy() -> None:
            # Files that have no copy yet come first.
            by_urgency = sorted(to_copy, key=self._copies.has)
            for entry in _fitting_the_pause(by_urgency):
                if not left():
                    raise PauseSpentError(path=entry.path)
                if self._copies.read(entry):
                    self._read_in_pause.add(entry.path)

        if to_copy:
            self.access.call(copy)

    # -- after the pause ----------------------------------------------------------------

    def capture(self, images: Path, pids: Collection[int], *, in_pause: bool) -> dict[str, FileContents]:
        """Return the streams with the job's closed files, by their names.

        :param pids: the processes that have the job's memory as it was in the pause.
        :param in_pause: the job waits for this, as in a migration, so less is searched.
        """
        for path in self._held:
            self._ownership.candidates.pop(path, None)
        if self._ownership.candidates:
            self.access.call(partial(self._ownership.add_held, self._held))
            queued = [(images / name).read_bytes() for name in _QUEUES if (images / name).exists()]
            budget = _SEARCH_IN_PAUSE_BYTES if in_pause else memory_search.BUDGET_BYTES
            self._ownership.search(pids, budget, is_stopped=True, queued=queued)
        chosen = self._choose_files()
        self._copy_missing(chosen)
        copied = list(filter(self._copies.has, chosen))
        self._record_outcome(copied, self._read_in_pause)
        self._records, streams = self._copies.pack(copied)
        if copied:
            left_files.remember(self._uid, self._began_ms, (entry.stat for entry in copied))
        return streams

    def with_places(self, needed: Sequence[RequiredPath], files: Sequence[FileRecord]) -> list[RequiredPath]:
        """Return all folders, FIFOs and socket paths that a restore needs or makes.

        :param needed, files: what the job has open.
        """
        places = [*self._places, *needed]
        return inspect_paths(
            places,
            self._root,
            self._began,
            files,
            tmpdirs=self.tmpdirs,
            closed=self._stored,
            shared=self._shared,
        )

    def metadata(self, places: Iterable[RequiredPath]) -> MetadataParts:
        """Return what the tree's metadata records about its temporary files.

        :param places: all paths that a restore may recreate.
        """
        shared = [place.path for place in places if place.volatile and not self._ownership.is_own(place.path)]
        return {
            TEMPORARY_KEY: {
                "tmpdirs": self.tmpdirs,
                "files": [record.to_json() for record in self._records],
                "began_ms": self._began_ms,
                "shared": [path for path in shared if len(path) < _MOST_SHARED_LENGTH][:_MOST_SHARED],
            }
        }

    # -- steps --------------------------------------------------------------------------

    def _update_listing(self) -> None:
        """List the job's own entries and the candidates, with all below them, into `_listing`."""
        job_paths = sorted(self._ownership.own)
        caches = [path for path in job_paths if COMPILE_CACHE.fullmatch(path)]
        essential = [path for path in job_paths if path not in caches]
        # The walk has a limit, so the compile caches come last: the job can do without them.
        groups = (essential, list(self._ownership.candidates), caches)
        self._listing = listing.walk(groups, self._root, self._uid)

    def _closed_files(self) -> list[ListedEntry]:
        """Return the listed files and links that the job does not hold, the smallest first."""
        entries = (entry for entry in self._listing.entries.values() if entry.path not in self._held)
        files = (
            entry for entry in entries if stat.S_IFMT(entry.stat.st_mode) in (stat.S_IFREG, stat.S_IFLNK)
        )
        return sorted(files, key=lambda entry: entry.stat.st_size)

    def _choose_files(self) -> list[ListedEntry]:
        """Return the job's closed files that fit the budget. Files with a set-id bit are never stored."""
        job_files = [
            entry
            for entry in self._closed_files()
            if self._ownership.is_own(entry.top) and not entry.stat.st_mode & SET_ID
        ]
        job_files.sort(key=lambda entry: _is_dispensable(entry.path))
        if job_files and self._budget is None:
            self._budget = copy_budget(MOST_BYTES)
        return _within_budget(job_files, self._budget or 0)

    def _copy_missing(self, entries: Iterable[ListedEntry]) -> None:
        missing = [entry for entry in entries if not self._copies.has(entry)]

        def read() -> None:
            for entry in missing:
                self._copies.read(entry)

        if missing:
            self.access.call(read)

    def _record_outcome(self, stored: Sequence[ListedEntry], read_in_pause: Collection[str]) -> None:
        """Note the folders and the findings of a snapshot that has these closed files."""
        is_own = self._ownership.is_own
        self._stored = {entry.path for entry in stored}
        unstored = [
            entry for entry in self._closed_files() if is_own(entry.top) and entry.path not in self._stored
        ]
        unfinished = {path: top for path, top in self._listing.unfinished.items() if is_own(top)}
        lost_count = Counter([*(dirname(entry.path) for entry in unstored), *unfinished])
        self._places = self._find_places(stored, lost_count)
        unproven = [
            entry for entry in stored if _may_change_unnoticed(entry) and entry.path not in read_in_pause
        ]
        self.findings = _left_behind(unstored, unfinished) + _maybe_stale(unproven) + self._doubt_findings()

    def _find_places(self, stored: Sequence[ListedEntry], lost_count: Counter[str]) -> list[RequiredPath]:
        """Return the folders around the stored files, the user's TMPDIRs, and the job's folders and FIFOs.

        :param lost_count: by folder, how many of its entries the snapshot lacks.
        """
        # ABOVE is the kind of a folder that the job need not have open. `made` lets a restore recreate it.
        kinds = {stat.S_IFDIR: PathKind.ABOVE, stat.S_IFIFO: PathKind.FIFO}
        top_parents = {dirname(entry.path) for entry in stored if entry.path == entry.top}
        places = {
            path: _private_folder(path, self._uid) for path in top_parents if is_volatile(path, self.tmpdirs)
        }
        places |= {path: _private_folder(path, self._uid) for path in self._users_tmpdirs()}
        for path, entry_stat, top in self._listing.entries.values():
            kind = kinds.get(stat.S_IFMT(entry_stat.st_mode))
            if kind and self._ownership.is_own(top):
                places[path] = RequiredPath(
                    path,
                    kind,
                    mode=stat.S_IMODE(entry_stat.st_mode),
                    uid=entry_stat.st_uid,
                    gid=entry_stat.st_gid,
                    made=True,
                    entries=lost_count[path],
                    listed=True,
                )
        return list(places.values())

    def _users_tmpdirs(self) -> list[str]:
        """Return each TMPDIR of the user's, and the user's folders above it on the same file system."""
        folders = []
        for tmpdir in map(PurePosixPath, self.tmpdirs):
            with suppress(OSError):
                for folder in (tmpdir, *tmpdir.parents[:-1]):
                    entry_stat = stat_path(str(folder), self._root)
                    is_mount = entry_stat.st_dev != stat_path(str(folder.parent), self._root).st_dev
                    if entry_stat.st_uid != self._uid:
                        break
                    if is_mount and folder != tmpdir:
                        break
                    folders.append(str(folder))
        return folders

    def _doubt_findings(self) -> list[Finding]:
        """Warn about unstored entries that may be the job's, and about TMPDIRs that can't be recreated."""
        file_ownership = self._ownership
        lines = [
            f"{folder} is too full to search"
            for folder in sorted(file_ownership.too_full - file_ownership.own)
        ]

        # A job that has its own TMPDIR uses that, and not /tmp.
        has_own_tmpdir = not file_ownership.own.isdisjoint(self.tmpdirs)
        doubtful = [
            path for path in file_ownership.undecided if is_within(path, SHARED_MEMORY) or not has_own_tmpdir
        ]
        if self._uid != 0:  # root's files may be those of any service
            lines += sorted(doubtful)[:_MOST_WARNINGS]

        # The job may need what its arguments name, even though it has not created that.
        foreign_arguments = [
            path for path in sorted(self._argument_paths)[:_MOST_WARNINGS] if not file_ownership.is_own(path)
        ]
        closed = [path for path in foreign_arguments if path not in self._held and path not in self.tmpdirs]
        lines += [path for path in closed if self.access.call(partial(exists, path, self._root))]
        batch_tmpdirs = (location.path for location in file_ownership.locations if location.of_batch_job)
        denied = [
            path for path in batch_tmpdirs if self.access.call(partial(self.access.why_cannot_create, path))
        ]
        return [
            *(replace(_MAYBE_LACKING, evidence=line) for line in lines),
            *(replace(_NOT_REMADE, evidence=path) for path in denied),
        ]


def _private_folder(path: str, uid: int) -> RequiredPath:
    return RequiredPath(path, PathKind.ABOVE, stat.S_IRWXU, uid, made=True)


def _is_dispensable(path: str) -> bool:
    """Return whether the job can do without a file or folder."""
    return bool(COMPILE_CACHE.match(path)) and not path.endswith(".h")


def _may_change_unnoticed(entry: ListedEntry) -> bool:
    """Return whether only a copy made in the pause is sure to be right. In /dev/shm, a write through a
    mapping need not change a file's times.
    """
    can_be_mapped = stat.S_ISREG(entry.stat.st_mode) and entry.stat.st_size > 0
    return can_be_mapped and is_within(entry.path, SHARED_MEMORY)


def _fitting_the_pause(entries: Iterable[ListedEntry]) -> list[ListedEntry]:
    return _within_budget(entries, IN_PAUSE_BYTES)[:IN_PAUSE_FILES]


def _within_budget(entries: Iterable[ListedEntry], budget: int) -> list[ListedEntry]:
    chosen = []
    for entry in entries:
        if entry.stat.st_size <= budget:
            budget -= entry.stat.st_size
            chosen.append(entry)
    return chosen


def _left_behind(unstored: Iterable[ListedEntry], unfinished: dict[str, str]) -> list[Finding]:
    """Return a warning for each of the job's outermost entries that is not stored whole."""
    sizes: dict[str, list[int]] = {}
    for entry in unstored:
        if not _is_dispensable(entry.path):
            sizes.setdefault(entry.top, []).append(entry.stat.st_size)
    reasons = {top: f"{len(files)} file(s) with {sum(files)} bytes" for top, files in sizes.items()}
    reasons |= {
        top: "not all could be listed" for path, top in unfinished.items() if not _is_dispensable(path)
    }
    return [replace(_LACKING, evidence=f"{top}: {reasons[top]}") for top in sorted(reasons)[:_MOST_WARNINGS]]


def _maybe_stale(entries: Iterable[ListedEntry]) -> list[Finding]:
    """Return a warning for each of the job's outermost entries that has one of these files."""
    tops = {entry.top for entry in entries}
    return [replace(_MAYBE_STALE, evidence=top) for top in sorted(tops)[:_MOST_WARNINGS]]
