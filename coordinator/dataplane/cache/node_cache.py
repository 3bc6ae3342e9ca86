"""A node's cache, with one folder (an *entry*) for each take. Entries of a job share objects by hard links.

An entry, JOB/NAME/, holds repository objects with `_` for each `/` in their names, and the `FLAGS`. It is
*pinned* once it has the file `PIN`, which says that this node's part of the snapshot is complete.

The agent and its workers use it at the same time; flock(2) on the folders keeps them apart. Nothing is
synced, because every reader verifies what it gets.

Writers hold a shared flock on their entry; an exclusive flock on the cache guards its limit. A writer adds to
`.total` before it writes, so a kill can only leave the total too high. The files are counted anew when the
total says that the cache is full, and once after an entry was opened or removed.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import secrets
import shutil
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from io import BufferedReader
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.trusted_paths import UntrustedPathError, other_writers, refuse_foreign_links
from cw_snapshot.coordinator.records.directory import flocked, make_private_dir, write_json
from cw_snapshot.errors import CwError, ExitCode, UsageError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.caches import CachePinJson
    from cw_snapshot.storage.pages import Bytes

PIN = "pin.json"
DURABLE = "durable"
SUPERSEDED = "superseded"
IDLE = "idle"
PARTNER = "partner"
AWAITS_UPLOAD = "awaits-upload"
FLAGS = (DURABLE, SUPERSEDED, IDLE, PARTNER, AWAITS_UPLOAD)
"""The names of the flag files in a cached snapshot's folder.

- `durable`: the snapshot was committed in the repository.
- `superseded`: a newer snapshot of the job was committed, so this one may be evicted.
- `idle`: the job has left this node, so the snapshot may be evicted.
- `partner`: the job did not run here, and this node only holds a second copy.
- `awaits-upload`: it is a save that this node has yet to upload (`upload_orders.py`).
"""
PREFETCH = "prefetch-"
"""How the name of an entry begins that has packs for a coming restore, and is never pinned."""
WANTED = "wanted"
RESTORING = "restoring"
"""The flags of such an entry. Its fetcher exits without the first, and begins no pack after the second."""
_TOTAL = ".total"
"""The name of the file with the cache's running total: bytes, as 8 bytes in little-endian order.

Space is added before it is used, so the total is never too low, whoever is killed. Without the file the cache
is counted anew. It is deleted whenever an entry is opened or removed.
"""
_TOTAL_BYTES = 8
_OBJECT = re.compile(
    r"((packs|index)/[0-9a-f]{2}|index|locations|metadata|manifests|listings|checksums)/[0-9a-f]{64}"
)
_FOLDER = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")


class CacheFullError(CwError):
    """The cache is full: it needs more than its {limit} MiB.

    Fix: raise `cache_size`; docs/guides/failures.md says how much a job needs.
    """

    code = "cache-full"
    exit_code = ExitCode.REFUSED


def is_cacheable(name: str) -> bool:
    """Return whether caches hold the repository object of this name."""
    return _OBJECT.fullmatch(name) is not None


def _file_name(name: str, pattern: re.Pattern[str]) -> str:
    """Return the file name for a name that may come from another node. `pattern` keeps it in the cache."""
    if not pattern.fullmatch(name):
        raise UsageError(what=f"{name[:200]!r} is not a valid name in a cache")
    return name.replace("/", "_")


def _lock_of(path: Path) -> Path:
    return path.with_name(f".fetching-{path.name}")


class NodeCache:
    """One node's cache of recent snapshots, with a folder for each take. Methods that write raise OSError or
    CwError.

    :param limit: the cache's maximum size in bytes.
    """

    def __init__(self, folder: Path, limit: int) -> None:
        self.folder = folder
        self.limit = limit

    @classmethod
    def of(cls, node: str, settings: Settings) -> NodeCache:
        """Return a node's cache. It gets a folder of its own within `cache_dir`, which may hold
        other files.
        """
        cache_dir = settings.cache_dir
        return cls(
            cache_dir / f"cw-cache-{node}" if cache_dir else settings.state_dir / "cache", settings.cache_size
        )

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the cache's lock, which is needed to add, pin or remove an entry, and to reserve space."""
        # The cache holds the memory of jobs, so no other user may redirect or write its folder.
        refuse_foreign_links(self.folder)
        writers = other_writers(make_private_dir(self.folder).lstat())
        if writers:
            raise UntrustedPathError(path=self.folder, why=f"{writers} can write it")
        with flocked(self.folder, fcntl.LOCK_EX):
            yield

    def entry(self, job: str, name: str) -> CacheEntry:
        return CacheEntry(self, self.folder / _file_name(job, _FOLDER) / _file_name(name, _FOLDER))

    def entries(self, job: str | None = None) -> list[CacheEntry]:
        pattern = "*" if job is None else _file_name(job, _FOLDER)
        return [CacheEntry(self, folder) for folder in sorted(self.folder.glob(f"{pattern}/*/"))]

    def prefetched(self, job: str) -> list[CacheEntry]:
        """:param job: `*` for all."""
        pattern = job if job == "*" else _file_name(job, _FOLDER)
        return [CacheEntry(self, folder) for folder in self.folder.glob(f"{pattern}/{PREFETCH}*/")]

    def end_prefetches(self, job: str) -> None:
        """Leave the packs that are not yet being fetched to the restore, which begins now."""
        for entry in self.prefetched(job):
            with suppress(OSError):  # it has just been removed
                entry.set_flag(RESTORING)

    def has(self, job: str, name: str) -> bool:
        """Return whether one of a job's entries has a repository object, or is fetching it."""
        return any(
            os.path.lexists(path) or os.path.lexists(_lock_of(path)) for path in self._paths(job, name)
        )

    def open(self, job: str, name: str, *, waits: bool = False) -> BufferedReader:
        """Open a cached repository object, such as a pack, from whichever of a job's entries has it.

        :param waits: for an object that is being prefetched.
        :raises FileNotFoundError: none has the object.
        """
        paths = self._paths(job, name)
        for path in paths:
            with suppress(FileNotFoundError, NotADirectoryError):
                return path.open("rb")
        for path in paths if waits else ():
            with (
                suppress(FileNotFoundError, NotADirectoryError),
                flocked(_lock_of(path), fcntl.LOCK_SH, os.O_RDONLY),
            ):
                return path.open("rb")
        raise FileNotFoundError(f"{name} is not in the cache")

    def _paths(self, job: str, name: str) -> list[Path]:
        folder = self.folder / _file_name(job, _FOLDER)
        file = _file_name(name, _OBJECT)
        with suppress(FileNotFoundError):
            return [folder / entry / file for entry in sorted(os.listdir(folder))]  # cheaper than `entries`
        return []

    def used_bytes(self) -> int:
        """Return the bytes in use, counting hard-linked objects once."""
        sizes_by_inode = {}
        for entry in self.entries():
            for _, status in entry.files():
                sizes_by_inode[status.st_ino] = status.st_size
        return sum(sizes_by_inode.values())

    def reserve(self, size: int) -> None:
        """Add `size` bytes to the running total, evicting entries if they don't fit. The caller holds
        the cache's lock, and creates a file of that size before it releases the lock.
        """
        total = b""
        with suppress(FileNotFoundError):
            total = (self.folder / _TOTAL).read_bytes()
        used = int.from_bytes(total, "little")
        if len(total) != _TOTAL_BYTES or used + size > self.limit:
            used = self._make_room(size)
        with os.fdopen(os.open(self.folder / _TOTAL, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            file.write((used + size).to_bytes(_TOTAL_BYTES, "little"))

    def forget_total(self) -> None:
        """Make the next reservation count the cache's files. The caller holds the cache's lock."""
        (self.folder / _TOTAL).unlink(missing_ok=True)

    def _make_room(self, size: int) -> int:
        """Evict entries until `size` more bytes fit, and return the bytes in use.

        Those that are not pinned go first, then those that a newer durable snapshot has replaced
        or whose job has left this node. Others are never evicted, and a save gets neither flag before its
        upload or a newer snapshot is durable.
        """
        evictable = [
            entry for entry in self.entries() if not entry.pinned or {SUPERSEDED, IDLE} & set(entry.flags)
        ]
        evictable.sort(key=lambda entry: (entry.pinned, entry.name))
        used = self.used_bytes()
        while used + size > self.limit:
            if not evictable or size > self.limit:
                raise CacheFullError(limit=self.limit >> 20)
            evictable.pop(0).remove()
            used = self.used_bytes()  # counted anew, since other entries may link the same objects
        return used


class CacheEntry:
    """The folder with the objects that a node caches for one take."""

    def __init__(self, cache: NodeCache, folder: Path) -> None:
        self._cache = cache
        self.folder = folder
        self.job, self.name = folder.parts[-2:]

    def path(self, name: str) -> Path:
        return self.folder / _file_name(name, _OBJECT)

    def files(self) -> Iterator[tuple[str, os.stat_result]]:
        with suppress(FileNotFoundError), os.scandir(self.folder) as files:
            for file in files:
                with suppress(FileNotFoundError):
                    yield file.name, file.stat()

    def objects(self) -> dict[str, int]:
        """Return the size in bytes of each repository object in this entry, by object name."""
        sizes = {name.replace("_", "/"): status.st_size for name, status in self.files()}
        return {name: size for name, size in sizes.items() if _OBJECT.fullmatch(name)}

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Create this entry if necessary, and protect it from removal within this context."""
        with ExitStack() as held:
            with self._cache.locked():
                self._cache.forget_total()
                make_private_dir(self.folder.parent)
                held.enter_context(flocked(make_private_dir(self.folder), fcntl.LOCK_SH))
            yield

    @property
    def busy(self) -> bool:
        """Return whether some process is within :meth:`in_use`. The caller holds the cache's lock."""
        with suppress(BlockingIOError), flocked(self.folder, fcntl.LOCK_EX | fcntl.LOCK_NB):
            return False
        return True

    def put(self, name: str, data: Bytes, *, directly: bool = False) -> None:
        """Add a repository object, such as a pack, to this entry. Call it within :meth:`in_use`.

        :param directly: bypass the page cache where possible, and so wait for the disk.
        """
        target = self.path(name)
        temporary = self.folder / f".{secrets.token_hex(8)}"
        try:
            with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                with flocked(self._cache.folder, fcntl.LOCK_EX):  # `in_use` has checked who can write it
                    self._cache.reserve(len(data))
                    file.truncate(len(data))  # from now on, a count of the files includes its full size
                written = 0
                if directly:
                    # Late: commands that touch no pages import this module too.
                    from cw_snapshot.coordinator.dataplane.cache.direct_write import write_whole_pages

                    written = write_whole_pages(file.fileno(), data)
                file.write(memoryview(data)[written:])
            # Under the lock, because a count of the files during the rename could miss both names.
            with flocked(self._cache.folder, fcntl.LOCK_EX):
                temporary.replace(target)
        finally:
            temporary.unlink(missing_ok=True)

    def fetching(self, name: str) -> AbstractContextManager[None]:
        """Within this context, readers wait for this object instead of fetching it a second time."""
        return flocked(_lock_of(self.path(name)), fcntl.LOCK_EX, os.O_WRONLY | os.O_CREAT)

    def link_existing(self, name: str, size: int) -> bool:
        """Hard-link an object from another entry of the same job. Return whether this entry has it now."""
        for entry in [self, *self._cache.entries(self.job)]:
            with suppress(FileNotFoundError, FileExistsError):
                if entry.path(name).stat().st_size == size:
                    if entry is not self:
                        self.path(name).hardlink_to(entry.path(name))
                    return True
        return False

    @property
    def pinned(self) -> bool:
        return (self.folder / PIN).exists()

    def pin(self, document: CachePinJson) -> None:
        """Write the pin file, which describes the cached snapshot, marks it complete on this node and
        protects it from eviction. Call it within :meth:`in_use`.
        """
        with self._cache.locked():
            self._cache.reserve(len(json.dumps(document, indent=1)) + 1)
            write_json(self.folder / PIN, document, durable=False)

    def read_pin(self) -> Any:
        """Return the content of the pin file, which describes a completely cached snapshot: None if there is
        no such file, {} if it is not valid JSON.
        """
        try:
            return json.loads((self.folder / PIN).read_bytes())
        except FileNotFoundError:
            return None
        except (OSError, ValueError):
            return {}

    @property
    def flags(self) -> list[str]:
        return [flag for flag in FLAGS if (self.folder / flag).exists()]

    def set_flag(self, flag: str) -> None:
        (self.folder / flag).touch(0o600)

    def remove(self) -> None:
        """Delete this entry, or only unpin it if a process is using it. The caller holds the cache's lock."""
        (self.folder / PIN).unlink(missing_ok=True)
        self._cache.forget_total()
        if not self.busy:
            shutil.rmtree(self.folder)
            with suppress(OSError):  # the job has other entries
                self.folder.parent.rmdir()
