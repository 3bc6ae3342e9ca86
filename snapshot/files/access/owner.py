"""Asks the kernel what a job's owner may do with the job's files, and runs file operations as that owner.

In a restore, criu opens files by path, as root. Without these checks, a job would get any file that has been
put at one of its paths since the snapshot, even one that its owner may not read.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

from cw_snapshot.snapshot.files.access import access_modes as uses
from cw_snapshot.snapshot.files.records import OLD_COPY, FileRecord
from cw_snapshot.snapshot.files.restore.comparison import redirected_path
from cw_snapshot.snapshot.files.restore.rules import FileAction, FileDecision
from cw_snapshot.snapshot.kernel.access import credentials
from cw_snapshot.snapshot.kernel.access.credentials import Credentials, as_ourselves
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, Root, has_nodes_files
from cw_snapshot.snapshot.kernel.access.trusted_paths import PathHandle, open_path

_T = TypeVar("_T")
_DENIAL_ERRNOS = (errno.EACCES, errno.EPERM, errno.EROFS)
_ACCESS_TEXT = {os.W_OK: " for writing", os.R_OK | os.W_OK: " for reading and writing"}


class DeniedError(Exception):
    """The job's owner may not access a path. The message says which access was denied, and why."""


class OwnerAccess:
    """Checks and performs file access with the credentials of a job's owner, below the job's root folder.

    :param uid: the owner's uid. For a container it is ignored, and the credentials of the container's process
        count.
    :param given: the paths of the files that root has opened as the job's stdin, stdout or stderr, which the
        job may keep; ignored for a container.
    :param log: the job's log in the state directory.
    :param trust: skip the checks (`restore --trust`). This has no effect in a container that an ordinary user
        has created, since that user can mount any file anywhere in it.
    :raises ProcessGoneError: the container has ended.
    """

    def __init__(
        self, root: Root, uid: int, given: Iterable[str] = (), log: Path | None = None, *, trust: bool = False
    ) -> None:
        self.root = root
        self.sandbox = isinstance(root, ContainerRoot) and bool(root.user and root.user[0])
        self.who: Credentials | None = None
        """The credentials of the job's owner, with which files are checked and opened; None if the restore
        keeps root's rights, as for root's own jobs or with `--trust`.
        """
        if isinstance(root, ContainerRoot):
            given = ()
            log = None
            if self.sandbox or not (trust or root.user):
                self.who = credentials.of_container(root)
        elif uid and not trust:
            self.who = credentials.of_account(uid)
        self.given = frozenset(given)
        self._log_paths = {log, log.resolve()} if log else set()
        self.carried: Collection[str] = ()
        """The paths of the files that the restore writes into a container from the snapshot. The job gets
        them whatever its owner's rights are.
        """

    def call(self, work: Callable[[], _T]) -> _T:
        """Call `work` with the owner's credentials, and return its result."""
        return credentials.call_as(self.who, work)

    @contextmanager
    def hold(self, path: str, wanted: int, *, may_run: bool = False) -> Iterator[PathHandle]:
        """Yield an O_PATH handle of a file, if the owner has the `wanted` access (bits of access(2)) to it.
        Call it within :meth:`call`.

        :param may_run: for reading, it is enough that the owner may execute it.
        :raises DeniedError, OSError: the first if access is denied, the second for any other cause.
        """
        with ExitStack() as stack:
            try:
                handle = stack.enter_context(open_path(path, self.root))
                self._require(handle.fd, wanted, may_run)
            except OSError as error:
                if error.errno not in _DENIAL_ERRNOS or self.who is None:
                    raise
                if not self.is_supplied_by_root(path, wanted):
                    raise self._denied(f"open it{_ACCESS_TEXT.get(wanted & ~os.X_OK, '')}", error) from error
                with as_ourselves():
                    handle = stack.enter_context(open_path(path, self.root))
            yield handle

    def require(self, fd: int, path: str, wanted: int, *, may_run: bool = False) -> None:
        """Raise :class:`DeniedError` unless the owner has the `wanted` access to the open file `fd`."""
        try:
            self._require(fd, wanted, may_run)
        except OSError as error:
            if not self.is_supplied_by_root(path, wanted):
                raise self._denied(f"open it{_ACCESS_TEXT.get(wanted, '')}", error) from error

    def _require(self, fd: int, wanted: int, may_run: bool) -> None:
        try:
            credentials.check_access(fd, wanted if self.who else os.F_OK)
        except PermissionError as error:
            assert self.who is not None
            file_stat = os.fstat(fd)
            if error.errno == errno.EACCES and file_stat.st_uid == self.who.uid:
                return  # such as a file created with mode 0400: its owner could change that
            if not (may_run and wanted == os.R_OK and stat.S_ISREG(file_stat.st_mode)):
                raise
            credentials.check_access(fd, os.X_OK)

    def _denied(self, action: str, error: OSError) -> DeniedError:
        assert self.who is not None
        fix = "give that user access" + ("" if self.sandbox else ", or have root use `restore --trust`")
        return DeniedError(f"uid {self.who.uid} may not {action} ({error.strerror}); {fix}")

    def is_supplied_by_root(self, path: str, wanted: int = os.W_OK) -> bool:
        """Return whether a file is one that root gave to the job, such as its log, its stdin or a copy of a
        library. A restore gives such a file back even if the job's owner may not open it.
        """
        if self.who is None or self.sandbox:
            return False
        if Path(path) in self._log_paths or path in self.carried:
            return True
        with suppress(OSError), ExitStack() as stack:
            with as_ourselves():
                handle = stack.enter_context(open_path(path, self.root))
            file_stat, in_roots = handle.stat, bool(handle.above) and not os.fstat(handle.above[-1]).st_uid
            if path in self.given:
                return not file_stat.st_uid or (in_roots and file_stat.st_uid == self.who.uid)
            if stat.S_ISDIR(file_stat.st_mode):
                # After `run --user` in root's home: a working folder that it can't enter grants nothing.
                return wanted == os.X_OK and not file_stat.st_uid and not self._may_enter(handle.fd)
            ours = FileRecord(
                0, path, 0, 0, 0, file_stat.st_mode, file_stat.st_uid
            ).is_own_binary or OLD_COPY.match(path)
            return bool(ours) and in_roots and has_nodes_files(self.root) and not wanted & os.W_OK
        return False

    def _may_enter(self, folder_fd: int) -> bool:
        with suppress(PermissionError):
            credentials.check_access(folder_fd, os.X_OK)
            return True
        return False

    def owner_applies(self, decision: FileDecision) -> bool:
        """Return whether the restore creates or changes this file with the credentials of the job's owner,
        not root's. Files in the state directory are left to root.
        """
        record = decision.record
        above_log = any(Path(record.path) in log.parents for log in self._log_paths)
        launcher = decision.act is FileAction.REDIRECT and record.is_own_binary
        return self.who is None or not (above_log or launcher or self.is_supplied_by_root(record.path))

    def why_cannot_open(self, path: str, wanted: int) -> str:
        """Return why the owner may not open a file with the `wanted` access; "" if they may, or if the file
        is missing. Call it within :meth:`call`.
        """
        try:
            with suppress(OSError), self.hold(path, wanted, may_run=True):
                pass
        except DeniedError as denied:
            return str(denied)
        return ""

    def why_cannot_create(self, path: str | Path) -> str:
        """Return why the owner may not create this path and its missing folders, or "". Call it within
        :meth:`call`.
        """
        for folder in Path(path).parents if self.who else ():
            try:
                with open_path(folder, self.root) as handle:
                    credentials.check_access(handle.fd, os.W_OK | os.X_OK)
            except FileNotFoundError:
                continue
            except OSError as error:
                return str(self._denied(f"create anything in {folder}", error)) * (
                    error.errno in _DENIAL_ERRNOS
                )
            break
        return ""

    def refuse_denied(
        self,
        decisions: Sequence[FileDecision],
        redirect_to: Path | None = None,
        *,
        only_changes: bool = False,
    ) -> list[FileDecision]:
        """Return a restore's decisions about the job's files, with a refusal in place of each that needs
        access which the job's owner lacks. No file is changed.

        :param only_changes: skip the files that stay as they are.
        """

        def amended(decision: FileDecision) -> FileDecision:
            path = decision.record.path
            refused = decision.act is FileAction.REFUSE
            if only_changes and decision.act in (FileAction.USE, FileAction.APPEND):
                return decision
            why = self._why_cannot_apply(decision, redirect_to)
            if not why:
                return decision
            if refused and not self.why_cannot_open(path, os.F_OK):  # else we would leak its size and owner
                why = f"{decision.why.partition(';')[0]}, and {why}"
            return replace(decision, act=FileAction.REFUSE, why=why)

        return self.call(lambda: [*map(amended, decisions)]) if self.who else list(decisions)

    def _why_cannot_apply(self, decision: FileDecision, redirect_to: Path | None) -> str:
        record = decision.record
        act = decision.act
        if not (decision.creates or act is FileAction.REWIND):
            is_file = record.id and act is not FileAction.OLD_COPY  # folders, FIFOs and sockets have no id
            return self.why_cannot_open(record.path, uses.of_record(record)) if is_file else ""
        if not self.owner_applies(decision):
            return ""
        if act is FileAction.REWIND:  # the tail is saved beside it
            return self.why_cannot_open(record.path, os.R_OK | os.W_OK) or self.why_cannot_create(record.path)
        source = decision.source or (record.path if act is FileAction.REDIRECT and not record.carried else "")
        target = (
            redirected_path(record, redirect_to)
            if act is FileAction.REDIRECT and redirect_to
            else record.path
        )
        return self.why_cannot_create(target) or (source and self.why_cannot_open(source, os.R_OK))

    def refusals(self, opens: Mapping[str, int]) -> list[FileDecision]:
        """Return a refusal for each path that the job's owner may not open. `opens` maps each path to the
        access (bits of access(2)) that the job needs.
        """
        whys = (
            self.call(lambda: [*map(self.why_cannot_open, opens, opens.values())])
            if self.who and opens
            else ()
        )
        named = zip(opens, whys, strict=False)
        return [
            FileDecision(FileRecord(0, path, 0, 0, 0, 0), FileAction.REFUSE, why)
            for path, why in named
            if why
        ]
