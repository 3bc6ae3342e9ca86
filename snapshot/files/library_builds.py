"""Keeps several builds of our NCCL and RDMA libraries in the host folder that has cw-standby, which
containers mount (docs/internals/standby.md).

All containers of a node load the libraries from there, and a restore adds the build that its snapshot needs.
So a build is named by a hash of its content, never changes, and is removed when no process needs it.

A container's root user is not trusted. It could hold a lock in the mounted folder, so our lock and the
records of who uses which build are in the state directory. If the mount is writable it could also plant
symbolic links, so we follow none when we write or delete there.

A snapshot may be anybody's work. So a build gets its name only if its content has that digest, only our
libraries' file names count, and root chooses owner and mode. The size and number of builds are limited. A
restore writes only to a folder that an agent has registered in the state directory, and that the container
has mounted.

A "claim" is a record that keeps a build from being removed. There are two kinds:

- A process's claim, such as a standby's on the builds of its job. It ends with that process.
- The agent's claim on the build that it has installed. It ends when a later agent finds, at its start, that
  no process maps that build.

A build without claims is removed at the next start of an agent, `--gpu` start or restore.

The mounted folder has `builds/HASH/` for each build, a link `builds/current` to the agent's build, and for
each library a link into `builds/current`.
"""

from __future__ import annotations

import fcntl
import os
import re
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from blake3 import blake3

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot import wall_clock
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.kernel.access.trusted_paths import stat_path

LIBRARIES = (
    "libcwnccl.so",
    "libcwnccl-named.so",
    "libnccl-net-cwsnap.so",
    "libnccl-profiler-cwsnap.so",
    "libcwverbs.so",
)
SESSION_LIBRARY = "libcwsession.so"
STORED_LIBRARIES = (*LIBRARIES, wall_clock.LIBRARY, SESSION_LIBRARY)
"""The files that a build may have. The build that the agent installs has only `LIBRARIES`."""
_OTHER_NAMES = {"librccl-net-cwsnap.so": "libnccl-net-cwsnap.so"}
"""Further links to a build's files. They are no part of a build: an earlier release refuses a snapshot whose
build has a file that it does not know.
"""
BUILDS = "builds"
CURRENT = "current"
NAME = "[0-9a-f]{64}"
MAX_BUILD_BYTES = 64 << 20
"""The size limit of one build of our NCCL and RDMA libraries, all files together; five times their present
size.
"""
MAX_BUILDS_PER_OWNER = 8
"""How many different builds of our NCCL and RDMA libraries the restores of one owner's snapshots may have
installed on a node at a time.
"""
_AGENT = "agent"
"""The claimant of a build that an agent has installed. Other claimants are processes."""
_STAGING = ".draft"


class TooManyBuildsError(CwError):
    """This restore needs another build of cw-snapshot's libraries on this node. The containers of {owner}
    already use {count} builds here, which is the limit for one owner.

    Fix: restore on another node. Or free a build: stop that owner's containers whose jobs were started by
    another version of cw-snapshot.
    """

    code = "too-many-builds"
    exit_code = ExitCode.REFUSED


def build_name(files: Mapping[str, bytes]) -> str:
    """Return the name for a build of our libraries that consists of these files: a hash of their names and
    contents.
    """
    lines = (f"{name} {blake3(content).hexdigest()}\n" for name, content in sorted(files.items()))
    return blake3("".join(lines).encode()).hexdigest()


def _read(folder: Path, names: Sequence[str] = STORED_LIBRARIES) -> dict[str, bytes]:
    return {name: (folder / name).read_bytes() for name in names if (folder / name).is_file()}


def _claimant(pid: int) -> str:
    """Return a name for a process that no later process with the same pid has."""
    return f"{pid}.{procfs.read_stat(pid).starttime}.{procfs.boot_id()}"


def _link(path: Path, target: str) -> None:
    """Create or replace a symbolic link atomically."""
    staged_link = path.with_name(f".{path.name}.new")
    staged_link.unlink(missing_ok=True)
    staged_link.symlink_to(target)
    staged_link.replace(path)


@contextmanager
def real_folder(path: Path) -> Iterator[Path]:
    """Create a folder, replacing a symbolic link of that name, and yield a path to it through /proc/self/fd,
    which no later link or rename can redirect.
    """
    if path.is_symlink():
        path.unlink()
    path.mkdir(exist_ok=True)
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        os.fchmod(fd, 0o755)
        yield procfs.PROC / f"self/fd/{fd}"
    finally:
        os.close(fd)


class LibraryBuilds:
    """The builds of our NCCL and RDMA libraries in one host folder that has cw-standby, which containers
    mount. A build stays there as long as a running process is recorded as its user (a claim).

    :param records: a folder that containers can't see. It has a symbolic link (`folder`) to the mounted
        folder, our lock file, and a file `BUILD.CLAIMANT` for each claim.
    """

    def __init__(self, records: Path) -> None:
        self._records = records
        self._folder = (records / "folder").readlink()
        self._builds = self._folder / BUILDS

    @classmethod
    def publish(cls, registry: Path, folder: Path, installed: Path) -> None:
        """Copy our NCCL and RDMA libraries from `installed` into `folder`, which containers mount, as the
        build that new jobs load; remove unused builds. An agent calls this when it starts.

        :param registry: a private folder, which records for each mounted folder who uses its builds.
        """
        folder = folder.resolve()
        records = registry / blake3(os.fsencode(folder)).hexdigest(8)
        records.mkdir(mode=0o700, exist_ok=True)
        if not (records / "folder").is_symlink():
            # We have no records of who uses the builds that are there already, so keep them as the agent's.
            for unknown in folder.glob(f"{BUILDS}/[0-9a-f]*"):
                (records / f"{unknown.name}.{_AGENT}").touch()
            _link(records / "folder", str(folder))
        cls(records)._install(_read(installed, LIBRARIES))

    @classmethod
    def mounted_at(cls, registry: Path | None, path: str | Path, root: ContainerRoot) -> LibraryBuilds | None:
        """Return the builds of our libraries in the host folder that a container has mounted at `path`; None
        if no agent has installed any there.
        """
        if not registry:
            return None
        for link in registry.glob("*/folder"):
            with suppress(OSError):
                is_same_folder = os.path.samestat(link.stat(), stat_path(path, root))
                if is_same_folder and (link / BUILDS / CURRENT).exists():
                    return cls(link.parent)
        return None

    @property
    def current(self) -> str:
        """The name (a content hash) of the build of our NCCL and RDMA libraries that the agent installed when
        it started. New jobs load this one.
        """
        return str((self._builds / CURRENT).readlink())

    def claim_current(self, pid: int) -> str:
        """Keep the build of our NCCL and RDMA libraries that the agent installed from being removed while
        process `pid` lives, and return the build's name.
        """
        with self._locked() as builds:
            build = self.current
            self._claim(build, pid)
            self._remove_unused(builds)
        return build

    def claim(self, build: str, pid: int, owner: str, files: Mapping[str, bytes] | None = None) -> bool:
        """Keep a build of our NCCL and RDMA libraries from being removed while process `pid` lives, and
        return whether the build exists.

        :param files: create the build from these, if they hash to its name.
        :raises TooManyBuildsError: the owner has reached the limit of builds.
        """
        with self._locked() as builds:
            self._remove_unused(builds, spared=build)
            # A build that an agent has installed does not count toward the owner's limit.
            if not (self._records / f"{build}.{_AGENT}").exists():
                owners_builds = {
                    claim.name.partition(".")[0] for claim in self._claims() if claim.read_text() == owner
                }
                if len(owners_builds - {build}) >= MAX_BUILDS_PER_OWNER:
                    raise TooManyBuildsError(count=len(owners_builds), owner=owner)
                self._claim(build, pid, owner)
            else:
                self._claim(build, pid)
            if files is not None and build_name(files) == build:
                self._add(builds, build, files)
            return self._has(build)

    @contextmanager
    def _locked(self) -> Iterator[Path]:
        """Take the lock that serializes adding and removing builds of our libraries, and yield the folder
        that has them.
        """
        with (self._records / "lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            with real_folder(self._builds) as builds:
                yield builds

    def _claims(self) -> list[Path]:
        return list(self._records.glob("[0-9a-f]*.*"))

    def _claim(self, build: str, pid: int, charged_owner: str = "") -> None:
        """Record a process's claim. The file's text names the owner toward whose limit it counts, if any."""
        (self._records / f"{build}.{_claimant(pid)}").write_text(charged_owner)

    def _has(self, build: str) -> bool:
        return build_name(_read(self._builds / build)) == build and (self._builds / build).is_dir()

    def _add(self, builds: Path, build: str, files: Mapping[str, bytes]) -> None:
        if self._has(build):
            return
        for damaged in (_STAGING, build):
            shutil.rmtree(builds / damaged, ignore_errors=True)
        with real_folder(builds / _STAGING) as staging:
            for name, content in files.items():
                with (staging / name).open("xb") as file:
                    file.write(content)
                    os.fchmod(file.fileno(), 0o755)
        (builds / _STAGING).rename(builds / build)

    def _install(self, files: Mapping[str, bytes]) -> None:
        build = build_name(files)
        with self._locked() as builds:
            (self._records / f"{build}.{_AGENT}").touch()
            self._add(builds, build, files)
            _link(builds / CURRENT, build)
            # Through the links below, a container can load an agent's build without a claim. So an earlier
            # agent's build is released only if no process has it mapped.
            earlier_builds = {claim.stem for claim in self._records.glob(f"*.{_AGENT}")} - {build}
            for unused_build in _unmapped(earlier_builds):
                (self._records / f"{unused_build}.{_AGENT}").unlink()
            self._remove_unused(builds)

        file_by_link = {name: name for name in files} | _OTHER_NAMES
        for link, name in file_by_link.items():
            # A file of this name is an earlier release's, whose jobs and snapshots need it where it is.
            if name in files and not os.path.lexists(self._folder / link):
                (self._folder / link).symlink_to(f"{BUILDS}/{CURRENT}/{name}")

    def _remove_unused(self, builds: Path, spared: str = "") -> None:
        """Remove the claims of processes that have exited, and the builds that have no claim left."""
        needed = {spared}
        for claim in self._claims():
            build, _, claimant = claim.name.partition(".")
            pid, _, _ = claimant.partition(".")
            with suppress(procfs.ProcessGoneError):
                if claimant == _AGENT or claimant == _claimant(int(pid)):
                    needed.add(build)
                    continue
            claim.unlink()
        for folder in builds.iterdir():
            if re.fullmatch(NAME, folder.name) and folder.name not in needed:
                shutil.rmtree(folder, ignore_errors=True)


def _unmapped(builds: set[str]) -> set[str]:
    """Return those of `builds` of which no process on the node has a library mapped."""
    for maps in procfs.PROC.glob("[0-9]*/maps"):
        if not builds:
            break
        with suppress(OSError):
            text = maps.read_bytes()
            builds = {build for build in builds if f"/{BUILDS}/{build}/".encode() not in text}
    return builds
