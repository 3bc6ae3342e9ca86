"""Asks the kernel what a job's owner may do with the job's files, and runs file operations as that owner.

In a restore, criu opens files by path, as root. Without these checks, a job would get any file that has been
put at one of its paths since the snapshot, even one that its owner may not read.

Whose rights count depends on where the job runs:

- On the host: those of the owner's account; root's with `restore --trust`.
- In a container without a user namespace: those of its process; root's with `--trust`.
- In a container with a user namespace, whose process is the host's root: root's.
- In any other container with a user namespace: always those of its process. An ordinary user has created such
  a container, and we call it a "sandbox".

Files that root gave to the job, such as its log, are exempt (:meth:`OwnerAccess.is_supplied_by_root`). Within
:meth:`OwnerAccess.call`, a block under `as_ourselves()` has root's rights again.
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
from cw_snapshot.snapshot.reasons import advice_of, cause_of, with_advice

_T = TypeVar("_T")
_DENIAL_ERRNOS = (errno.EACCES, errno.EPERM, errno.EROFS)
_ACCESS_TEXT = {os.W_OK: " for writing", os.R_OK | os.W_OK: " for reading and writing"}


class DeniedError(Exception):
    """The job's owner may not access a path. The message says which access was denied, and why."""

    def __init__(self, why: str) -> None:
        super().__init__(why)
        self.why = why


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
        # `root.user` is the (uid, gid, groups) of a container's process in another user namespace; else None.
        self.sandbox = isinstance(root, ContainerRoot) and bool(root.user and root.user[0])
        """Whether the job runs in a container that an ordinary user has created."""
        self.who: Credentials | None = None
        """The credentials of the job's owner, with which files are checked and opened; None if the restore
        keeps root's rights, as for root's own jobs or with `--trust`.
        """
        if isinstance(root, ContainerRoot):
            given = ()
            log = None
            has_user_namespace = bool(root.user)
            # A sandbox is checked even with `--trust`, since its user can mount any file into it.
            needs_checks = self.sandbox or (not trust and not has_user_namespace)
            if needs_checks:
                self.who = credentials.of_container(root)
        elif uid and not trust:
            self.who = credentials.of_account(uid)
        self.given = frozenset(given)
        self._log_paths = {log, log.resolve()} if log else set()
        self.carried: Collection[str] = ()
        """The paths of the files that the restore writes into a container from the snapshot. The job gets
        them whatever its owner's rights are. The restore sets this attribute.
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
                # Root gave the job this file, so root opens it again.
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
            # A process has its program mapped even if it may only execute the file, and not read it.
            execute_suffices = may_run and wanted == os.R_OK and stat.S_ISREG(file_stat.st_mode)
            if not execute_suffices:
                raise
            credentials.check_access(fd, os.X_OK)

    def _denied(self, action: str, error: OSError) -> DeniedError:
        assert self.who is not None
        fix = "give that user access" + ("" if self.sandbox else ", or have root use `restore --trust`")
        return DeniedError(with_advice(f"uid {self.who.uid} may not {action} ({error.strerror})", fix))

    def is_supplied_by_root(self, path: str, wanted: int = os.W_OK) -> bool:
        """Return whether a file is one that root gave to the job, such as its log, its stdin or a copy of a
        library. A restore gives such a file back even if the job's owner may not open it.
        """
        if self.who is None:  # nothing is checked, so nothing needs an exemption
            return False
        if self.sandbox:  # its user can mount any file at any path, so a path proves nothing
            return False
        if Path(path) in self._log_paths or path in self.carried:  # the restore itself provides these
            return True

        # A file that can't be examined is not exempt.
        with suppress(OSError), ExitStack() as stack:
            with as_ourselves():
                handle = stack.enter_context(open_path(path, self.root))
            return self._is_exempt(handle, path, wanted, self.who.uid)
        return False

    def _is_exempt(self, handle: PathHandle, path: str, wanted: int, owner_uid: int) -> bool:
        """Decide :meth:`is_supplied_by_root` from the file that is at `path` now."""
        file_stat = handle.stat
        root_owns_file = file_stat.st_uid == 0
        root_owns_folder = bool(handle.above) and os.fstat(handle.above[-1]).st_uid == 0

        if path in self.given:
            # Root opened this path as a standard stream. Another user's file may have taken its place since,
            # so the file must be root's, or else the owner's in a folder of root's.
            if root_owns_file:
                return True
            return root_owns_folder and file_stat.st_uid == owner_uid

        if stat.S_ISDIR(file_stat.st_mode):
            # `run --user` in root's home leaves the job in a working folder that it can't enter. Giving that
            # folder back grants nothing.
            is_roots_working_folder = wanted == os.X_OK and root_owns_file
            return is_roots_working_folder and not self._may_enter(handle.fd)

        # All that remains to exempt are our own binaries, and our copies of a snapshot's libraries.
        record = FileRecord(
            id=0, path=path, flags=0, pos=0, size=0, mode=file_stat.st_mode, uid=file_stat.st_uid
        )
        if not (record.is_own_binary or OLD_COPY.match(path)):
            return False
        # They are recognized by name, and in a folder of their own a user can give that name to any file.
        if not root_owns_folder:
            return False
        # In a container with its own file system, the path does not lead to the node's file.
        if not has_nodes_files(self.root):
            return False
        # Other jobs run the same files, so no job may write to them.
        return not wanted & os.W_OK

    def _may_enter(self, folder_fd: int) -> bool:
        with suppress(PermissionError):
            credentials.check_access(folder_fd, os.X_OK)
            return True
        return False

    def owner_applies(self, decision: FileDecision) -> bool:
        """Return whether the restore creates or changes this file with the credentials of the job's owner,
        not root's. Files in the state directory are left to root.
        """
        if self.who is None:  # the owner's credentials are root's
            return True
        record = decision.record
        is_folder_above_log = any(Path(record.path) in log.parents for log in self._log_paths)
        if is_folder_above_log:
            return False
        # The copy of one of our own binaries must stay root's.
        if decision.act is FileAction.REDIRECT and record.is_own_binary:
            return False
        return not self.is_supplied_by_root(record.path)

    def why_cannot_open(self, path: str, wanted: int) -> str:
        """Return why the owner may not open a file with the `wanted` access; "" if they may, or if the file
        is missing. Call it within :meth:`call`.
        """
        try:
            with suppress(OSError), self.hold(path, wanted, may_run=True):
                pass
        except DeniedError as denied:
            return denied.why
        return ""

    def why_cannot_create(self, path: str | Path) -> str:
        """Return why the owner may not create this path and its missing folders, or "". Call it within
        :meth:`call`.
        """
        if not self.who:
            return ""
        # The nearest folder that exists decides: the owner would create all that is below it.
        for folder in Path(path).parents:
            try:
                with open_path(folder, self.root) as handle:
                    credentials.check_access(handle.fd, os.W_OK | os.X_OK)
            except FileNotFoundError:
                continue
            except OSError as error:
                if error.errno in _DENIAL_ERRNOS:
                    return self._denied(f"create anything in {folder}", error).why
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

        :param redirect_to: the folder for the job's copies under `--files redirect`.
        :param only_changes: skip the files that stay as they are.
        """

        def amended(decision: FileDecision) -> FileDecision:
            path = decision.record.path
            was_refused = decision.act is FileAction.REFUSE
            if only_changes and decision.act in (FileAction.USE, FileAction.APPEND):
                return decision
            why = self._why_cannot_apply(decision, redirect_to)
            if not why:
                return decision
            # The earlier reason may tell the file's size and owner, so it is kept only if the job's owner can
            # see the file.
            if was_refused and self._may_see(path):
                why = with_advice(f"{cause_of(decision.why)}, and {cause_of(why)}", advice_of(why))
            return replace(decision, act=FileAction.REFUSE, why=why)

        if not self.who:
            return list(decisions)
        return self.call(lambda: [amended(decision) for decision in decisions])

    def _may_see(self, path: str) -> bool:
        """Return whether the owner may look a path up, even if no file is there."""
        return self.why_cannot_open(path, os.F_OK) == ""

    def _why_cannot_apply(self, decision: FileDecision, redirect_to: Path | None) -> str:
        """Return why the job's owner may not carry out a decision, or ""."""
        record = decision.record
        act = decision.act
        # If the file is neither created nor truncated (REWIND), the owner only needs to open it. Our copy of
        # a library (OLD_COPY) needs no check.
        if not (decision.creates or act is FileAction.REWIND):
            is_file = record.id and act is not FileAction.OLD_COPY  # folders, FIFOs and sockets have no id
            return self.why_cannot_open(record.path, uses.of_record(record)) if is_file else ""
        if not self.owner_applies(decision):
            return ""
        if act is FileAction.REWIND:  # the part that is cut off is saved in a new file beside it
            return self.why_cannot_open(record.path, os.R_OK | os.W_OK) or self.why_cannot_create(record.path)

        # The file is created, perhaps as a copy. The owner must be able to read what is copied.
        source = decision.source
        target: str | Path = record.path
        if act is FileAction.REDIRECT:
            copies_present_file = not source and not record.carried  # the snapshot has no copy of it
            if copies_present_file:
                source = record.path
            if redirect_to:
                target = redirected_path(record, redirect_to)
        why = self.why_cannot_create(target)
        if why:
            return why
        return self.why_cannot_open(source, os.R_OK) if source else ""

    def refusals(self, opens: Mapping[str, int]) -> list[FileDecision]:
        """Return a refusal for each path that the job's owner may not open. `opens` maps each path to the
        access (bits of access(2)) that the job needs.
        """
        if not self.who or not opens:
            return []
        reasons = self.call(lambda: [self.why_cannot_open(path, wanted) for path, wanted in opens.items()])
        return [
            FileDecision(FileRecord(id=0, path=path, flags=0, pos=0, size=0, mode=0), FileAction.REFUSE, why)
            for path, why in zip(opens, reasons, strict=False)
            if why
        ]
