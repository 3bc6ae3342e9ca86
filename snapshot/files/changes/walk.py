"""Lists a job's folders for a take, within budgets. Call it as the job's user.

The folders that the job writes in, or that have changed since it began, come first and get a large budget.
The others are *untouched*. They may hold a data set of any size, so they share a small one.
"""

from __future__ import annotations

import heapq
import stat
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum

from cw_snapshot.snapshot.files.changes.harmless import HarmlessFiles
from cw_snapshot.snapshot.files.changes.listing import (
    MOST_NAMES_OF_FOLDER,
    FolderListing,
    FolderTooLargeError,
    list_folder,
)
from cw_snapshot.snapshot.kernel.access.roots import Root

MOST_NAMES = 100_000
MOST_SECONDS = 20
MOST_UNTOUCHED_NAMES = 10_000
MOST_UNTOUCHED_NAMES_OF_FOLDER = 2_000
MOST_UNTOUCHED_SECONDS = 3
FOLDER_COST = 10
"""What opening a folder takes from a budget of names."""


class _Tier(IntEnum):
    WRITTEN = 0
    CHANGED = 1
    UNTOUCHED = 2


@dataclass(slots=True)
class SearchBudget:
    names: int
    seconds: float

    @property
    def is_spent(self) -> bool:
        return self.names <= 0 or self.seconds <= 0


@dataclass(frozen=True, slots=True)
class WalkedFolders:
    listed: dict[str, FolderListing] = field(default_factory=dict)
    single: dict[str, FolderListing] = field(default_factory=dict)
    """The folders in which only some names were looked for."""
    harmless: set[str] = field(default_factory=set)
    """The folders that have turned out to be harmless when they were listed."""
    unlisted: dict[str, int] = field(default_factory=dict)
    """The ctime of each folder for which the budget did not suffice, in nanoseconds."""


class FolderWalk:
    """:param began_ns: when the job started.
    :param is_skipped: says whether other rules decide about a folder.
    :param devices: the only file systems to list; None for all.
    """

    def __init__(
        self,
        root: Root,
        harmless: HarmlessFiles,
        began_ns: int,
        is_skipped: Callable[[str], bool],
        devices: set[int] | None,
    ) -> None:
        self._root = root
        self._harmless = harmless
        self._began_ns = began_ns
        self._is_skipped = is_skipped
        self._devices = devices

    def run(
        self, written: Iterable[str], named: Mapping[str, int], single_names: Mapping[str, Sequence[str]]
    ) -> WalkedFolders:
        """List the folders with all below them.

        :param written: the folders in which the job works or writes.
        :param named: the ctime of each further folder.
        :param single_names: folders of which only these entries matter, unless they are listed anyway.
        """
        walked = WalkedFolders()
        changed = SearchBudget(MOST_NAMES, MOST_SECONDS)
        untouched = SearchBudget(MOST_UNTOUCHED_NAMES, MOST_UNTOUCHED_SECONDS)
        pending = [(_Tier.WRITTEN, 1, path, time.time_ns()) for path in written]
        pending += (self._queued(path, ctime_ns, 1) for path, ctime_ns in named.items())
        heapq.heapify(pending)
        seen = set()
        while pending:
            tier, share, path, ctime_ns = heapq.heappop(pending)
            if path in seen:
                continue
            seen.add(path)
            if tier is _Tier.UNTOUCHED:
                listing = self._list(path, ctime_ns, untouched, MOST_UNTOUCHED_NAMES_OF_FOLDER, walked)
            else:
                listing = self._list(path, ctime_ns, changed, MOST_NAMES_OF_FOLDER, walked)
            below = self._subfolders(path, listing) if listing else {}
            for subfolder, subfolder_ctime_ns in below.items():
                heapq.heappush(pending, self._queued(subfolder, subfolder_ctime_ns, share * len(below)))
        for path, names in single_names.items():
            if path not in walked.listed and path not in walked.harmless:
                self._list_single_names(path, names, walked)
        return walked

    def _queued(self, path: str, ctime_ns: int, share: int) -> tuple[_Tier, int, str, int]:
        """:param share: how many folders have an equal claim. A data set's many folders thus come last."""
        return _Tier.CHANGED if ctime_ns >= self._began_ns else _Tier.UNTOUCHED, share, path, ctime_ns

    def _subfolders(self, path: str, listing: FolderListing) -> dict[str, int]:
        return {
            f"{path}/{name}": entry.st_ctime_ns
            for name, entry in listing.entries.items()
            if stat.S_ISDIR(entry.st_mode)
            and (self._devices is None or entry.st_dev in self._devices)
            and not self._is_skipped(f"{path}/{name}")
        }

    def _list(
        self, path: str, ctime_ns: int, budget: SearchBudget, most: int, walked: WalkedFolders
    ) -> FolderListing | None:
        if budget.is_spent:
            walked.unlisted[path] = ctime_ns
            return None
        began = time.monotonic()
        budget.names -= FOLDER_COST
        try:
            listing = list_folder(path, self._root, self._harmless, most=most)
        except FolderTooLargeError:
            budget.names -= most
            walked.unlisted[path] = ctime_ns
            return None
        except (FileNotFoundError, NotADirectoryError, PermissionError):  # the job can't use it either
            return None
        except OSError:
            walked.unlisted[path] = ctime_ns
            return None
        finally:
            budget.seconds -= time.monotonic() - began
        if listing is None:
            walked.harmless.add(path)
        else:
            budget.names -= len(listing.entries)
            walked.listed[path] = listing
        return listing

    def _list_single_names(self, path: str, names: Sequence[str], walked: WalkedFolders) -> None:
        try:
            listing = list_folder(path, self._root, self._harmless, only=names)
        except OSError:  # an argument that is no path
            return
        if listing and (self._devices is None or listing.stat.st_dev in self._devices):
            walked.single[path] = listing
