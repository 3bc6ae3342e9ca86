"""Finds the access (R_OK, W_OK, X_OK) with which a job has each file open, so that a restore can check that
the job's owner still has it. It also finds the files that root has opened as the job's stdin, stdout or
stderr, which are exempt. Those are called "given" streams.

`folder` is always the folder of criu's images.
"""

from __future__ import annotations

import json
import os
import stat
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.records import KERNEL_FS_PREFIXES, FileRecord, absolute

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata

KEY: Final = "opens"
"""The key in a tree's metadata for a map from the path of each of the job's folders, FIFOs, devices and
watched files to the access that the job needs (bits of access(2)). Snapshots of the first two releases lack
it, and :data:`GIVEN` too.
"""
GIVEN: Final = "given_streams"
"""The key in a tree's metadata for the paths of the files that root has opened as the job's stdin, stdout or
stderr. A restore gives these back to the job even if its owner may not open them.
"""
GIVEN_VARIABLE = "CW_JOB_GIVEN_STREAMS"
"""The environment variable of a restored job's cw-init that lists, as JSON, the paths of the files that root
has opened as the job's stdin, stdout or stderr. The next take reads them there.
"""

_ACCESS_BY_OPEN_MODE = {os.O_RDONLY: os.R_OK, os.O_WRONLY: os.W_OK}


def of_flags(flags: int, *, mapped: bool = False) -> int:
    """Return the bits of access(2), such as R_OK, that a user needs to open a file with these flags of
    open(2).

    :param mapped: the file is mapped shared and writable.
    """
    if mapped:
        return os.R_OK | os.W_OK
    if flags & os.O_PATH:  # such a descriptor can neither read nor write
        return os.F_OK
    return _ACCESS_BY_OPEN_MODE.get(flags & images.O_ACCMODE, os.R_OK | os.W_OK)


def of_record(record: FileRecord) -> int:
    return of_flags(record.flags, mapped=record.mapped)


def working_folder_ids(folder: Path) -> set[int]:
    """Return the ids, in criu's files.img, of the working directories and root directories of the job's
    processes.
    """
    file_ids = set[int]()
    for path in folder.glob("fs-*.img"):
        for fs_entry in images.load(path, "fs", "fs_entry"):
            file_ids.update((fs_entry.cwd_id, fs_entry.root_id))
    return file_ids


def of_entry(reg: Any, working_ids: Collection[int]) -> int:
    """Return the access (bits of access(2)) that the job needs to a file in criu's files.img.

    A working directory needs X_OK. It needs more only if it is also open as a descriptor, which shows in its
    open flags: a descriptor always has one set, if only O_LARGEFILE.

    :param reg: criu's entry for a file that it opens by path (reg_file_entry), of any type.
    :param working_ids: the file ids of the processes' working and root directories.
    """
    if reg.id in working_ids:
        return os.X_OK | (of_flags(reg.flags) if reg.flags else 0)
    return of_flags(reg.flags)


def of_link(link: Path) -> int:
    """Return the access (bits of access(2)) that a process has to the file behind one of its links in
    /proc/PID, such as `fd/3` or `cwd`. The link's own permissions show how the file is open (fs/proc/fd.c,
    tid_fd_update_inode).
    """
    if link.name in ("cwd", "root", "exe"):
        return os.X_OK
    owner_permissions = link.lstat().st_mode >> 6
    return owner_permissions & (os.R_OK | os.W_OK)


def made_by_criu(folder: Path, entries: Iterable[Any]) -> set[int]:
    """Return the ids, in criu's files.img, of the files that criu creates in a restore instead of opening
    them: deleted files and terminals.
    """
    deleted_ids = images.remapped(folder)
    terminal_ids = {entry.tty.regf_id or entry.id for entry in entries if entry.HasField("tty")}
    return deleted_ids | terminal_ids


def of_non_regular_files(folder: Path) -> dict[str, int]:
    """Map the path of each folder, FIFO, device and inotify watch in criu's images to the access (bits of
    access(2)) that the job needs to it.
    """
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    created_ids = made_by_criu(folder, entries)
    working_ids = working_folder_ids(folder)
    access_by_path = dict[str, int]()
    for entry in entries:
        uses = [(os.fsdecode(watch.f_handle.path), os.R_OK) for watch in entry.ify.wd]
        reg = entry.reg
        is_non_regular = reg.mode and not (stat.S_ISREG(reg.mode) or stat.S_ISLNK(reg.mode))
        # An external file (`ext`) is handed to criu as a descriptor.
        is_opened_by_path = not reg.ext and entry.id not in created_ids
        if is_non_regular and is_opened_by_path:
            uses.append((absolute(reg.name), of_entry(reg, working_ids)))
        for path, access_bits in uses:
            if path and not path.startswith(KERNEL_FS_PREFIXES):
                access_by_path[path] = access_by_path.get(path, 0) | access_bits
    return access_by_path


def given_streams(stdio: Mapping[str, str], init: list[str] | None, inherited: str) -> list[str]:
    """Return the paths of the files that root has opened as the job's stdin, stdout or stderr, for a take to
    record. A restore exempts them from permission checks, so for a job that an ordinary user can take they
    come from cw-init, which the job can't alter.

    :param stdio: the targets of the root process's descriptors 0, 1 and 2.
    :param init: the command line of the cw-init above that process. If there is none, only root can take the
        job, and `stdio` is trusted.
    :param inherited: the paths that an earlier restore left in that cw-init's :data:`GIVEN_VARIABLE`.
    """
    if init is None:
        return sorted({path for path in stdio.values() if path.startswith("/")})

    inherited_paths: list[str] = []
    # Only a restore's cw-init is believed: one that `run` has started has the job's environment.
    if init[1:2] == ["restore"]:
        with suppress(ValueError):
            inherited_paths = json.loads(inherited)

    paths = set(inherited_paths)
    # The words after "--" are the job's own command.
    init_options = init[: init.index("--")] if "--" in init else []
    for option in init_options:
        name, _, path = option.partition("=")
        if name in ("--stdin", "--stdout"):
            paths.add(path)
    return sorted(paths)


def given_streams_in_metadata(metadata: TreeMetadata, *, by_pid: bool) -> list[str]:
    """Return, from a tree's metadata, the paths of the files that root had opened as the job's stdin, stdout
    or stderr. An older snapshot does not list them; then stdin counts, and with `by_pid` all three do.

    :param by_pid: the job was not started by `cw-snapshot run`.
    """
    streams = [path for fd, path in metadata.get("stdio", {}).items() if by_pid or fd == "0"]
    return list(metadata.get(GIVEN, streams))
