"""Finding a criu that works: the one bundled with cw-snapshot, else the system's when it is new enough.

The bundled one is Debian's criu package with the libraries it needs, unpacked into one folder and started
through that folder's own dynamic loader; see packaging/runtime.py.
"""

from __future__ import annotations

import importlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

from cw_snapshot.errors import CwError, ExitCode, NativePartsMissingError
from cw_snapshot.snapshot.native import bundle_dir, loader_in, native_dir, search_path, tool

MINIMUM = (4, 1)
"""The oldest version of criu that we accept. From it on, we know that its RPC callbacks, its blocking of
connections with nftables, and its use of PAGEMAP_SCAN work.
"""

GUARDS_SINCE = (4, 2)
"""First criu that dumps MADV_GUARD_INSTALL regions."""

LOG_LEVEL = 2
"""criu's log level. 2 logs errors and warnings; 4 logs every step and adds 3 ms per process to the pause."""

_CHECK_SECONDS = 30


class CriuMissingError(CwError):
    """No criu >= 4.1 with its Python package was found.

    Fix: run `cw-snapshot setup-criu` as root, or install criu >= 4.1 and pycriu (python3-pycriu or
    python3-criu) yourself.
    """

    code = "criu-missing"
    exit_code = ExitCode.REFUSED


class UnusablePathError(CwError):
    """criu can't load our libraries from {folder}: that path has a space or a colon.

    Fix: install or mount cw-snapshot at a path without spaces and colons. The dynamic loader splits
    LD_PRELOAD at these characters.

    ld.so(8) splits its list of preloads at these characters, and would go on without the library.
    """

    code = "unusable-path"
    exit_code = ExitCode.REFUSED


@dataclass(frozen=True, slots=True)
class Criu:
    """One installation of criu."""

    binary: Path
    version: tuple[int, ...]
    pycriu: Path
    """The folder of the Python package `pycriu`, whose protobuf classes we use for this criu's RPC and
    images.
    """
    loader: Path | None = None
    """The ld.so through which the criu bundled with cw-snapshot is started; None for the system's criu."""

    @property
    def version_text(self) -> str:
        return ".".join(map(str, self.version))

    @property
    def dumps_guards(self) -> bool:
        return self.version >= GUARDS_SINCE

    def command(self, *args: str, preload: Path | str | None = None) -> list[str]:
        """Return the command line that starts this criu with `args`, and preloads libraries (separated by
        colons).
        """
        if self.loader is None:
            prefix = ["env", f"LD_PRELOAD={preload}"] if preload else []
            return [*prefix, str(self.binary), *args]
        preloading = ["--preload", str(preload)] if preload else []
        return [
            str(self.loader),
            *preloading,
            "--library-path",
            str(self.loader.parent),
            str(self.binary),
            *args,
        ]

    def check(self) -> tuple[bool, str]:
        """Run `criu check`. Return whether the kernel has what this criu needs, and what it printed."""
        command = self.command("check")
        # criu wants to write kernel.ns_last_pid. Containers make /proc/sys read-only, but restores run with a
        # /proc of their own (cw-init), so the check gets one too.
        if os.statvfs("/proc/sys/kernel").f_flag & os.ST_RDONLY:
            unshare = shutil.which(tool("unshare"))
            if unshare:
                command = [unshare, "--mount-proc", "--", *command]
        process = subprocess.run(
            command, capture_output=True, text=True, errors="replace", timeout=_CHECK_SECONDS, check=False
        )
        return process.returncode == 0, (process.stdout + process.stderr).strip()


def _version(command: list[str]) -> tuple[int, ...] | None:
    try:
        process = subprocess.run(
            command, capture_output=True, text=True, errors="replace", timeout=_CHECK_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return None
    match = re.search(r"^Version: (\d+(?:\.\d+)*)", process.stdout, re.MULTILINE)
    return tuple(map(int, match.group(1).split("."))) if match else None


def find_pycriu(binary: Path) -> Path | None:
    """Return the folder of the Python package pycriu for a criu binary, or None.

    We look first under the binary's installation prefix, where it is from the same release; then on our
    sys.path; then in /usr/local and /usr. It may be installed for any version of Python, since we use only
    its generated protobuf modules.
    """

    def package_folders(*prefixes: Path) -> list[Path]:
        return [folder for prefix in prefixes for folder in sorted(prefix.glob("lib*/python3*/*-packages"))]

    on_sys_path = [folder for folder in map(Path, sys.path) if folder.is_absolute()]
    prefix = binary.resolve().parent.parent
    beside = [
        *package_folders(prefix),
        prefix / "lib",
    ]  # installed, or still in the folder where it was built
    folders = [*beside, *on_sys_path, *package_folders(Path("/usr/local"), Path("/usr"))]
    for folder in folders:
        if (folder / "pycriu/rpc_pb2.py").is_file():
            return folder / "pycriu"
    return None


def _on_path() -> Iterator[Criu | str]:
    """Yield, for each criu program on PATH, either a :class:`Criu` or a text that says why it can't
    be used.
    """
    real_paths = set()
    for folder in search_path():
        binary = Path(folder, "criu")
        if not shutil.which(binary):
            continue
        real_path = binary.resolve()
        if real_path in real_paths:
            continue
        real_paths.add(real_path)
        # The program may be a bundle's wrapper script. We must preload into criu itself, not into a shell.
        yield bundled_criu(real_path.parent) or _examine(binary)


def _examine(binary: Path) -> Criu | str:
    """Return the installation of a system's criu program, or a text that says why it can't be used."""
    version = _version([str(binary), "--version"])
    if not version:
        return f"{binary} does not start"
    if version < MINIMUM:
        return f"{binary} is version {'.'.join(map(str, version))}"
    pycriu = find_pycriu(binary)
    if not pycriu:
        return f"no pycriu was found for {binary}"
    return Criu(binary, version, pycriu)


def system_criu() -> Criu | None:
    """Return the first criu on PATH that is new enough and whose pycriu is installed."""
    return next((candidate for candidate in _on_path() if isinstance(candidate, Criu)), None)


def bundled_criu(folder: Path) -> Criu | None:
    """Return the criu unpacked in `folder`, when it starts and is new enough."""
    loader = loader_in(folder)
    candidate = Criu(
        binary=folder / "usr/sbin/criu",
        version=(0,),
        pycriu=folder / "usr/lib/python3/dist-packages/pycriu",
        loader=loader,
    )
    if not candidate.binary.is_file() or not (candidate.pycriu / "__init__.py").is_file():
        return None
    version = _version(candidate.command("--version"))
    if not version or version < MINIMUM:
        return None
    return Criu(candidate.binary, version, candidate.pycriu, loader)


def usable_criu() -> Criu | None:
    """Return the criu bundled with cw-snapshot if there is one, else the system's, else None."""
    return bundled_criu(bundle_dir()) or system_criu()


@cache
def find_criu() -> Criu:
    """Return the criu to use: the one bundled with cw-snapshot, else the system's.

    :raises CriuMissingError: none is usable; the error says what is wrong with each one that was found.
    :raises UnusablePathError: the path of our libraries has a space or a colon, so criu can't preload them.
    """
    with suppress(NativePartsMissingError):  # reported where they are needed
        folder = native_dir()
        if re.search("[ :]", str(folder)):
            raise UnusablePathError(folder=folder)
    criu = usable_criu()
    if criu is None:
        why = list(map(str, _on_path())) or ["no criu on PATH"]
        raise CriuMissingError(evidence=[f"no usable bundle in {bundle_dir()}", *why])
    return criu


@cache
def load_pycriu() -> None:
    """Make `pycriu.rpc_pb2` and `pycriu.images.*_pb2` of the criu in use importable.

    Only its generated messages are used. The packages themselves are not run: their imports take 0.1 s and
    don't work with every protobuf version.
    """
    folder = find_criu().pycriu
    for name, path in (("pycriu", folder), ("pycriu.images", folder / "images")):
        package = ModuleType(name)
        package.__path__ = [str(path)]
        sys.modules[name] = package
    # The messages of images import one another by bare names, as pycriu itself arranges.
    if str(folder / "images") not in sys.path:
        sys.path.append(str(folder / "images"))


@cache
def rpc() -> Any:
    """Return the module of criu's RPC messages (rpc.proto)."""
    load_pycriu()
    return importlib.import_module("pycriu.rpc_pb2")
