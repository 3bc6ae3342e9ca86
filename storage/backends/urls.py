"""Opening the backend for a repository address."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path

from cw_snapshot._system.given_path import given_path
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.backends.clouds.address import parse_cloud
from cw_snapshot.storage.backends.directory import DirectoryBackend
from cw_snapshot.storage.backends.schemes import SCHEME, is_mistyped_bucket, scheme_of
from cw_snapshot.storage.errors import UnsupportedUrlError

_ALLOWED_ENTRIES = (".", "lost+found", "packs", "index", "manifests", "snapshots", "keys", "spare", "probes")
"""Prefixes of the file names that a directory may already contain when a repository is created in it: hidden
files, `lost+found`, and what an interrupted `repo init` leaves. Any other file makes `repo init` refuse.
"""
_OLDEST_BOTO3 = (1, 36)
_MODULES = {
    "s3": "cw_snapshot.storage.backends.s3",
    "gs": "cw_snapshot.storage.backends.clouds.google_client",
    "az": "cw_snapshot.storage.backends.clouds.azure_client",
}
_EXTRAS = {"gs": "gcs", "az": "azure"}


class S3PackagesMissingError(CwError):
    """A repository in S3 needs tenacity, and boto3 1.36 or newer: {what}.

    Fix: install cw-snapshot-torch with its extra `s3`, or run `pip install 'boto3>=1.36' tenacity`.
    """

    code = "s3-packages-missing"
    exit_code = ExitCode.USAGE


class CloudPackagesMissingError(CwError):
    """A repository at {scheme}:// needs packages that this Python lacks: {what}.

    Fix: install cw-snapshot or cw-snapshot-torch with its extra `{extra}`, on every node. The bundle has
    these packages.
    """

    code = "cloud-packages-missing"
    exit_code = ExitCode.USAGE


def backend_modules(url: str | None) -> tuple[str, ...]:
    """Return the slow modules that opening this repository imports, for a worker to import ahead."""
    scheme = scheme_of(url)
    return (_MODULES[scheme],) if scheme in _MODULES else ()


def _open_cloud(url: str, known_to_work: bool) -> Backend:
    address = parse_cloud(url)
    try:
        client = import_module(_MODULES[address.scheme])
        from cw_snapshot.storage.backends.clouds.backend import CloudBackend
    except ImportError as error:
        extra = _EXTRAS[address.scheme]
        raise CloudPackagesMissingError(scheme=address.scheme, extra=extra, what=str(error)) from error
    return CloudBackend(address, client.connect, known_to_work=known_to_work)


def _require_s3_packages() -> None:
    """Refuse unless the extra `s3` of cw-snapshot-torch is there. An image may have an older boto3."""
    try:
        import boto3
        import tenacity  # noqa: F401
    except ImportError as error:
        raise S3PackagesMissingError(what=str(error)) from error
    if tuple(map(int, boto3.__version__.split(".")[:2])) < _OLDEST_BOTO3:
        raise S3PackagesMissingError(what=f"this Python has boto3 {boto3.__version__}")


def _has_other_files(folder: Path) -> bool:
    """Return whether `folder` is not a repository yet and holds unrelated files, so that none should be
    created in it.
    """
    config = folder / layout.CONFIG
    if not folder.is_dir() or config.exists():
        return False
    has_others = any(not entry.name.startswith(_ALLOWED_ENTRIES) for entry in folder.iterdir())
    return has_others and not config.exists()  # another process may have created the repository meanwhile


def open_backend(url: str | Path, *, create: bool = False, known_to_work: bool = False) -> Backend:
    """Return the backend for `url`, a path, `s3://…`, `gs://…` or `az://…`. With `create`, make the
    directory if it is missing.

    :param known_to_work: the process that started this one has opened the store. So a failure to reach it,
        or to fetch credentials, is taken for an outage and not for a mistake, and is retried for longer.
    :raises UnsupportedUrlError: for any other kind of address.
    """
    text = str(url)
    if not text or "\0" in text:
        raise UnsupportedUrlError(url=repr(text), what="it is no path")
    scheme = SCHEME.match(text)
    if scheme is None:
        try:
            folder = given_path(url)
        except ValueError as error:
            raise UnsupportedUrlError(url=text, what=str(error)) from error
        if is_mistyped_bucket(text):  # snapshots in such a folder would die with their node
            what = f"write {text[:2]}:// for a bucket, or begin a folder's path with /"
            without_secrets = text.partition("?")[0].rpartition("@")[2]
            raise UnsupportedUrlError(url=without_secrets, what=what)
        if create and _has_other_files(folder):
            raise UnsupportedUrlError(url=text, what="the folder holds other files")
        return DirectoryBackend(folder, create=create, known_to_work=known_to_work)
    if scheme[1].lower() == "s3":
        _require_s3_packages()
        from cw_snapshot.storage.backends.s3 import open_s3  # boto3 takes long to import

        return open_s3(text, known_to_work=known_to_work)
    if scheme[1].lower() in _EXTRAS:
        return _open_cloud(text, known_to_work)
    # Keys may stand in the query, or before the host.
    place = text[scheme.end() :].partition("?")[0].rpartition("@")[2]
    raise UnsupportedUrlError(url=scheme[0] + place, what=f"{scheme[1]}:// is not known")
