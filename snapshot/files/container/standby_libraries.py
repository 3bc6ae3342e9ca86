"""Stores and restores the libraries of ours (for NCCL and RDMA) that a containerized job has loaded from the
host folder that has cw-standby.

A "build" is one version of that set of libraries, named by a hash of their contents. A snapshot stores all
libraries of a build, because the job may load the others later. The host folder has one of two layouts:

- Now: each build lies in `builds/HASH/`, and the names beside cw-standby are links into `builds/current/`.
  A container "claims" a build to keep it from being removed (:mod:`..library_builds`).
- Under earlier releases: the libraries lay directly beside cw-standby, and a snapshot may lack copies of
  them.
"""

from __future__ import annotations

import fcntl
import os
import re
import stat
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Annotated, Final, TypedDict

from cw_snapshot._system.json_types import DocumentError, checked, matching
from cw_snapshot.snapshot.files.container.changes_format import ChangesUnreadableError
from cw_snapshot.snapshot.files.contents import FileContents
from cw_snapshot.snapshot.files.library_builds import (
    BUILDS,
    CURRENT,
    MAX_BUILD_BYTES,
    MAX_BUILDS_PER_OWNER,
    NAME,
    STORED_LIBRARIES,
    LibraryBuilds,
    build_name,
)
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.restore.file_changes import ImageEdit, WriteStoredFile
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, as_its_user
from cw_snapshot.snapshot.kernel.access.trusted_paths import exists, open_path
from cw_snapshot.snapshot.runtimes import lookup

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import MetadataParts, TreeMetadata

KEY: Final = "libraries"
"""The key in a tree's metadata for the builds of our NCCL and RDMA libraries that the snapshot stores."""


_LibraryName = Annotated[str, STORED_LIBRARIES.__contains__]
_LibrarySize = Annotated[int, range(1, MAX_BUILD_BYTES + 1)]


class _StoredBuildJson(TypedDict):
    folder: str
    name: Annotated[str, matching(NAME)]
    sizes: Annotated[dict[_LibraryName, _LibrarySize], _fit_one_build]


def _fit_one_build(sizes: dict[str, int]) -> bool:
    return 0 < sum(sizes.values()) <= MAX_BUILD_BYTES


@dataclass(frozen=True, slots=True)
class StoredBuild:
    """One build of our NCCL and RDMA libraries, of which a snapshot stores a copy."""

    folder: str
    """The folder from which the job loaded this build of our NCCL and RDMA libraries: `builds/HASH` beside
    cw-standby, or cw-standby's own folder if an earlier release started the job.
    """
    name: str
    sizes: dict[str, int]
    """The size of each library in bytes, by file name."""

    def stream(self, file: str) -> str:
        """Return the name under which the snapshot stores one library of this build."""
        return f"{KEY}/{self.name}/{file}"


def _standby_folder(folder: str) -> str:
    """Return the folder of cw-standby, given a library's folder in either layout."""
    return re.sub(rf"/{BUILDS}/{NAME}\Z", "", folder)


def _own_libraries(records: Iterable[FileRecord]) -> list[tuple[FileRecord, str, str]]:
    """Return the records of those of the job's files that are our NCCL and RDMA libraries, each with its
    folder and file name.
    """
    libraries = []
    for record in records:
        folder, name = os.path.split(record.path)
        if not record.writable and name in STORED_LIBRARIES:
            libraries.append((record, folder, name))
    return libraries


def stored_builds(metadata: TreeMetadata) -> list[StoredBuild]:
    """Read and validate the list, in a tree's metadata, of the builds of our NCCL and RDMA libraries that the
    snapshot stores. Raises :class:`ChangesUnreadableError`.
    """
    try:
        builds = checked(metadata.get(KEY, []), list[_StoredBuildJson])
    except DocumentError as error:
        why = "the snapshot's list of cw-snapshot's libraries is malformed"
        raise ChangesUnreadableError(why=why) from error
    return [StoredBuild(build["folder"], build["name"], build["sizes"]) for build in builds]


def take(records: Iterable[FileRecord], root: ContainerRoot) -> tuple[MetadataParts, dict[str, FileContents]]:
    """Read the builds of our NCCL and RDMA libraries that a container's job has loaded, after the pause.
    Returns additions to the tree's metadata, and the libraries' contents by the names to store them under.
    """
    builds: list[_StoredBuildJson] = []
    streams = dict[str, FileContents]()
    folders = {folder for _, folder, _ in _own_libraries(records)}
    beside_standby = sorted(
        folder for folder in folders if exists(f"{_standby_folder(folder)}/cw-standby", root)
    )
    for folder in beside_standby[:MAX_BUILDS_PER_OWNER]:
        files = as_its_user(root, partial(_read, folder, root))
        if files:
            sizes = {name: len(content) for name, content in files.items()}
            build = StoredBuild(folder, build_name(files), sizes)
            builds.append({"folder": folder, "name": build.name, "sizes": sizes})
            for name, content in files.items():
                streams[build.stream(name)] = FileContents([(0, content)], len(content))
    metadata: MetadataParts = {KEY: builds} if builds else {}
    return metadata, streams


def _read(folder: str, root: ContainerRoot) -> dict[str, bytes]:
    files = {}
    bytes_left = MAX_BUILD_BYTES
    for name in STORED_LIBRARIES:
        with suppress(OSError), open_path(f"{folder}/{name}", root) as file:
            if stat.S_ISREG(file.stat.st_mode) and 0 < file.stat.st_size <= bytes_left:
                bytes_left -= file.stat.st_size
                with file.path.open("rb") as content:
                    files[name] = content.read(file.stat.st_size)
    return {name: content for name, content in files.items() if content}


class RestoredStandbyLibraries:
    """Gives a job that is restored into a container the same builds of our NCCL and RDMA libraries that it
    had loaded, in the new node's folder of cw-standby. The constructor changes nothing.

    :param registry: the agent's private folder that records which builds are installed and in use.
    """

    def __init__(
        self,
        metadata: TreeMetadata,
        records: Iterable[FileRecord],
        root: ContainerRoot,
        registry: Path | None,
    ) -> None:
        self._root = root
        self._needed: dict[str, tuple[StoredBuild, LibraryBuilds]] = {}
        """Maps each folder of the job's libraries to its stored build, and the node's builds to add it to."""
        self.moved: dict[str, str] = {}
        """Maps the path that each of our NCCL and RDMA libraries had at the snapshot to its path in the new
        container.
        """
        self.supplied: set[int] = set()
        """The ids, in criu's files.img, of our NCCL and RDMA libraries that :meth:`supply` installs from the
        snapshot. The restore need not check that these files are unchanged.
        """
        stored_by_folder = {build.folder: build for build in stored_builds(metadata)}
        for record, folder, name in _own_libraries(records):
            standby_folder = _standby_folder(folder)
            node_builds = LibraryBuilds.mounted_at(registry, standby_folder, root)
            if not node_builds:
                continue
            build = stored_by_folder.get(folder)
            if build and name in build.sizes:
                self._needed[folder] = build, node_builds
                self.supplied.add(record.id)
                self.moved[record.path] = f"{standby_folder}/{BUILDS}/{build.name}/{name}"
            elif folder == standby_folder and _leads_to_current(record.path, root):
                # An earlier release's snapshot has no digest. Only the agent's own build may stand in: any
                # other may be a stranger's, with a forged build-id.
                self.moved[record.path] = f"{standby_folder}/{BUILDS}/{node_builds.current}/{name}"

    def supply(self, write_stored: WriteStoredFile) -> dict[int, ImageEdit]:
        """Install from the snapshot the builds of our libraries that the job needs and the node lacks, and
        keep all of the job's builds from being removed while the container lives.

        :returns: the edits that criu's images need, by criu's file id.
        :raises ChangesUnreadableError, TooManyBuildsError: a build can't be added.
        """
        pid = self._root.pid
        container = lookup.of_pid(pid) if self._needed else None
        owner = container.owner if container else "nobody"
        for build, node_builds in self._needed.values():
            # Without files, a claim succeeds only if the node has the build already.
            if not node_builds.claim(build.name, pid, owner):
                files = {
                    name: _fetch(write_stored, build.stream(name), size) for name, size in build.sizes.items()
                }
                if not node_builds.claim(build.name, pid, owner, files):
                    raise ChangesUnreadableError(
                        why=f"the libraries in the snapshot do not match build {build.name}"
                    )
        return dict.fromkeys(self.supplied, ImageEdit(any_size=True))  # a copy may have had another mode


def _leads_to_current(path: str, root: ContainerRoot) -> bool:
    library = PurePosixPath(path)
    with suppress(OSError), open_path(str(library.parent), root) as folder:
        return os.readlink(library.name, dir_fd=folder.fd) == f"{BUILDS}/{CURRENT}/{library.name}"
    return False


def _fetch(write_stored: WriteStoredFile, stream: str, size: int) -> bytes:
    """Read one stored library from the snapshot. If it is longer than `size` bytes, it is not read, and the
    result is empty.
    """
    with os.fdopen(os.memfd_create("cw-library", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING), "rb") as file:
        os.ftruncate(file.fileno(), size)
        # With this seal, a write beyond the declared size fails with EPERM.
        fcntl.fcntl(file, fcntl.F_ADD_SEALS, fcntl.F_SEAL_GROW)
        with suppress(PermissionError):
            write_stored(FileRecord(0, "/", os.O_RDONLY, 0, 0, 0, carried=stream), file.fileno())
            return file.read()
    return b""
