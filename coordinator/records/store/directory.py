"""The store of one machine: files in its state directory."""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from hashlib import blake2b
from pathlib import Path

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.directory import (
    BusyError,
    StateDamagedError,
    flocked,
    job_lock,
    lock_holder,
    make_private_dir,
    sync_folder,
)
from cw_snapshot.coordinator.records.store.interface import (
    DOCUMENT_SUFFIXES,
    ClusterStore,
    ClusterStoreUnreachableError,
    Document,
    Hold,
    StoreConflictError,
    StoredDocument,
    StoreHealth,
    busy_error,
    check_key,
    decode_document,
    folder_prefix,
    readable_documents,
)

_LOCK_SECONDS = 4.5
_POLL_SECONDS = 0.002
_UNKNOWN_HOLDER = "another process on this machine"


class _FileLock:
    def check(self) -> None:
        """A flock(2) lasts as long as its holder."""


class DirectoryStore(ClusterStore):
    """A document is a JSON file, and its version the digest of that file. A hold is a flock(2) on a file, the
    same that `job_lock` takes. Writes raise OSError if the disk is full.
    """

    shared = False

    def __init__(self, state_dir: Path) -> None:
        self.state_dir = state_dir
        self.name = f"the state directory {state_dir}"

    def path(self, key: str) -> Path:
        """Return the file of a document or hold."""
        return self.state_dir / check_key(key, document=key.endswith(DOCUMENT_SUFFIXES))

    def get(self, key: str) -> StoredDocument | None:
        path = self.state_dir / check_key(key, document=True)
        content = _read(path)
        return None if content is None else decode_document(content, path, _version(content))

    def put(self, key: str, document: Document | None, version: str | None) -> str | None:
        path = self.state_dir / check_key(key, document=True)
        self._make_folders(key)
        content = None if document is None else f"{json.dumps(document)}\n".encode()
        with ExitStack() as stack:
            temporary = None if content is None else stack.enter_context(_synced_copy(path, content))
            with self._writing(path.parent):
                old_content = _read(path)
                old_version = None if old_content is None else _version(old_content)
                if version != old_version:
                    raise StoreConflictError(key=key)
                if temporary:
                    temporary.replace(path)
                else:
                    path.unlink(missing_ok=True)
        sync_folder(path.parent)
        return None if content is None else _version(content)

    def list(self, folder: str) -> dict[str, StoredDocument]:
        prefix = folder_prefix(folder)
        try:
            names = sorted(os.listdir(self.state_dir / prefix))
        except FileNotFoundError:
            return {}
        keys = (prefix + name for name in names if name.endswith(DOCUMENT_SUFFIXES) and name[0] != ".")
        return readable_documents(keys, self.get)

    @contextmanager
    def hold(self, key: str, who: str = "") -> Iterator[Hold]:
        path = self.state_dir / check_key(key, document=False)
        self._make_folders(key)
        with ExitStack() as stack:
            try:
                stack.enter_context(job_lock(path, path.stem))
            except BusyError as error:
                raise busy_error(key, _noted_holder(path) or error.holder) from error
            with dropping(OSError):  # a full disk must not keep a job from being stopped
                # Write our description into the lock file, or clear that of an earlier holder.
                if who or path.stat().st_size:
                    path.write_text(who, errors="replace")
            yield _FileLock()

    def holder(self, key: str) -> str | None:
        path = self.state_dir / check_key(key, document=False)
        with dropping(OSError), path.open("r+b") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return _noted_holder(path) or "".join(lock_holder(file.fileno())) or _UNKNOWN_HOLDER
        return None

    def forget_hold(self, key: str) -> None:
        (self.state_dir / check_key(key, document=False)).unlink(missing_ok=True)

    def health(self) -> StoreHealth:
        return StoreHealth(usable=True, summary="only this machine uses it")

    def _make_folders(self, key: str) -> None:
        for folder in reversed(Path(key).parents):
            make_private_dir(self.state_dir / folder)

    @contextmanager
    def _writing(self, folder: Path) -> Iterator[None]:
        """Keep other writers out of a folder, for a comparison and a rename."""
        deadline = runtime.monotonic() + _LOCK_SECONDS
        with ExitStack() as stack:
            while True:
                with dropping(BlockingIOError):
                    stack.enter_context(flocked(folder, fcntl.LOCK_EX | fcntl.LOCK_NB))
                    break
                if runtime.monotonic() > deadline:
                    why = f"a stopped process has locked {folder}; `lslocks` shows which"
                    raise ClusterStoreUnreachableError(store=self.name, why=why)
                runtime.sleep(_POLL_SECONDS)
            yield


def _version(data: bytes) -> str:
    return blake2b(data, digest_size=16).hexdigest()


def _read(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StateDamagedError(path=path, why=str(error), version=None) from error


def _noted_holder(path: Path) -> str:
    """Return what the holder of a lock file has said about itself, or ""."""
    with dropping(OSError):
        return path.read_text(errors="replace")
    return ""


@contextmanager
def _synced_copy(path: Path, data: bytes) -> Iterator[Path]:
    """Write a file's next content to a temporary file beside it, and yield that. Syncing is slow, so call
    this before locking the folder.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}-{runtime.token_hex(4)}.tmp")
    try:
        with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        yield temporary
    except OSError as error:
        error.filename = error.filename or str(path)  # write(2) and fsync(2) know only a descriptor
        raise
    finally:
        with dropping(OSError):
            temporary.unlink()
