"""Installing criu from a cw-snapshot release archive, for installations made by pip, which come
without it.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPException
from pathlib import Path, PurePosixPath
from typing import BinaryIO
from urllib.parse import unquote, urljoin, urlsplit
from urllib.request import urlopen

import zstandard

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame
from cw_snapshot.snapshot.criu.binary import bundled_criu
from cw_snapshot.snapshot.native import loader_in

_SUMS = "SHA256SUMS"
_CRIU_FOLDER = ("lib", "cw-snapshot", "criu")
"""The path of criu's folder inside a cw-snapshot release archive, below its top folder."""
_SILENCE_SECONDS = 60
_BLOCK_BYTES = 1 << 20


class CriuNotInstalledError(CwError):
    """criu was not installed: {why}.

    Fix: {advice}.
    """

    code = "criu-not-installed"
    exit_code = ExitCode.REFUSED


class WrongBundleError(CwError):
    """criu was not installed: {source} {why}.

    Fix: fetch cw-snapshot-VERSION-linux-{machine}.tar.zst and SHA256SUMS again, from the same release.
    """

    code = "wrong-bundle"
    exit_code = ExitCode.INTEGRITY
    blames = Blame.NODE


def _is_url(source: str) -> bool:
    return source.startswith(("http://", "https://"))


def _for_messages(source: str) -> str:
    """Return a path or URL for messages, without a URL's query, which may be a signature."""
    return source.partition("?")[0] if _is_url(source) else source


def _wrong_bundle(source: str, why: str, *evidence: str) -> WrongBundleError:
    return WrongBundleError(
        source=_for_messages(source), why=why, machine=os.uname().machine, evidence=evidence
    )


def _read(source: str, advice: str) -> Iterator[bytes]:
    try:
        with (
            urlopen(source, timeout=_SILENCE_SECONDS)  # noqa: S310 - http or https
            if _is_url(source)
            else Path(source).open("rb")
        ) as file:
            while block := file.read(_BLOCK_BYTES):
                yield block
    except (OSError, HTTPException, ValueError) as error:
        why = f"{_for_messages(source)} can't be read: {getattr(error, 'strerror', None) or error}"
        raise CriuNotInstalledError(why=why, advice=advice) from error


def _published_checksum(source: str) -> str:
    if _is_url(source):
        sums = urljoin(source, _SUMS)
        name = unquote(urlsplit(source).path.rpartition("/")[2])
    else:
        sums = str(Path(source).parent / _SUMS)
        name = Path(source).name
    advice = f"put the release's {_SUMS} beside the bundle, or give --sha256"
    for line in b"".join(_read(sums, advice)).decode(errors="replace").splitlines():
        if line[66:] == name:  # sha256sum(1): 64 digits, a space, a mode, the name
            return line[:64]
    raise CriuNotInstalledError(why=f"{sums} does not list {name}", advice=advice)


def _fetch(source: str, sha256: str | None, copy: BinaryIO) -> None:
    """Copy or download the release archive that holds criu, and verify the checksum of our copy, which nobody
    else can change afterwards.
    """
    digest = hashlib.sha256()
    for block in _read(source, "give the path or URL of a release's .tar.zst file"):
        digest.update(block)
        copy.write(block)
    expected = (sha256 or _published_checksum(source)).lower()
    if digest.hexdigest() != expected:
        raise _wrong_bundle(
            source, "has the wrong checksum", f"expected {expected}", f"found {digest.hexdigest()}"
        )
    copy.seek(0)


def _unpack(source: str, copy: BinaryIO, folder: Path) -> None:
    try:
        with zstandard.open(copy, "rb") as plain, tarfile.open(fileobj=plain, mode="r|") as archive:
            for member in archive:
                parts = PurePosixPath(member.name).parts
                if parts[1:4] != _CRIU_FOLDER or member.isdir():
                    continue
                # `..` or a link could make us write outside `folder`.
                is_safe = ".." not in parts and member.isfile()
                content = archive.extractfile(member) if is_safe else None
                if not content:
                    raise _wrong_bundle(source, "is not a bundle", f"unexpected entry {member.name!r}")
                path = folder.joinpath(*parts[4:])
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content.read())
                path.chmod(member.mode & 0o755)  # no setuid bit, and only the owner may write
    except (tarfile.TarError, zstandard.ZstdError) as error:
        raise _wrong_bundle(source, "is not a bundle", str(error)) from error
    if not loader_in(folder).is_file():
        raise _wrong_bundle(source, f"has no criu for {os.uname().machine}")


@contextmanager
def _workspace(folder: Path) -> Iterator[Path]:
    """Yield an empty temporary folder beside `folder` in which to unpack criu. A lock makes other installing
    commands wait until the block ends. Files created meanwhile are readable by all users.
    """
    work = folder.with_name(f".{folder.name}.new")
    old_umask = os.umask(0o022)
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with work.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            shutil.rmtree(work, ignore_errors=True)  # of a command that was killed
            work.mkdir()
            try:
                yield work
            finally:
                shutil.rmtree(work, ignore_errors=True)
    finally:
        os.umask(old_umask)


@contextmanager
def replacing(folder: Path) -> Iterator[Path]:
    """Yield a temporary path at which the caller unpacks a new criu. After the block, check that this criu
    starts, and move it to `folder`, replacing any that we installed there earlier.

    :raises CriuNotInstalledError: `folder` is unchanged.
    """
    elsewhere = "set CW_SNAPSHOT_CRIU_BUNDLE to a new folder, for this command and all later commands"
    folder = folder.resolve()
    try:
        is_our_bundle = (folder / "packages.txt").is_file() and (folder / "criu").is_file()
        has_files = folder.exists() and os.listdir(folder)
        if has_files and not is_our_bundle:  # replacing the folder would delete them
            raise CriuNotInstalledError(why=f"{folder} holds other files", advice=elsewhere)
        with _workspace(folder) as work:
            yield work / "new"
            if bundled_criu(work / "new") is None:
                why = f"the unpacked criu does not start from {folder.parent}"
                raise CriuNotInstalledError(why=why, advice=f"if that folder is mounted noexec, {elsewhere}")
            if folder.exists():
                folder.rename(work / "old")
            (work / "new").rename(folder)
    except OSError as error:
        why = f"{folder} can't be written: {error.strerror}"
        raise CriuNotInstalledError(why=why, advice=f"make that folder writable, or {elsewhere}") from error


def install(source: str, sha256: str | None, folder: Path) -> None:
    """Put the criu of the cw-snapshot release archive `source`, a path or URL, into `folder`, replacing one
    that we put there.

    :param sha256: the archive's checksum; by default it comes from SHA256SUMS beside the archive.
    :raises CriuNotInstalledError, WrongBundleError: `folder` is unchanged.
    """
    if source.startswith("http://") and not sha256:
        why = "a checksum that comes over plain HTTP proves nothing"
        raise CriuNotInstalledError(why=why, advice="use https, or give --sha256")
    with replacing(folder) as new, tempfile.TemporaryFile(dir=new.parent) as copy:
        _fetch(source, sha256, copy)
        _unpack(source, copy, new)
