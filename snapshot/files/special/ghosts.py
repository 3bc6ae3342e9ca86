"""Reads and edits ghost files: criu's name for a job's deleted files, whose bytes are in its images.

criu recreates them next to the deleted name while it restores, and leaves them behind if it is killed. It
names them `PATH.cr.ID.ghost` and refuses to use one that exists (criu/files-reg.c, ghost_path and
mkreg_ghost); if the folder is gone, it uses the nearest ancestor (trim_last_parent).
"""

from __future__ import annotations

import os
import shutil
import stat
import struct
import zlib
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.records import KERNEL_FS_PREFIXES, absolute
from cw_snapshot.snapshot.kernel.access.credentials import Credentials, call_as
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT, exists, open_path, stat_path
from cw_snapshot.snapshot.kernel.deleted_names import original_path, restore_suffix

_GHOST = 1
"""The `remap_type` with which criu marks a deleted file whose bytes are in its images
(criu/images/remap-file-path.proto).
"""


_MAGIC = struct.pack("<II", 0x54564319, 0x52583605)
"""The first bytes of criu's image of a deleted file: IMG_COMMON_MAGIC and GHOST_FILE_MAGIC
(criu/include/magic.h).
"""
_SIZE = struct.Struct("<I")

_FIRST_UNIQUE_NUMBER = 1 << 30
_UNIQUE_NUMBERS = 1 << 29
"""The range in which a restore numbers deleted files. It is above the numbers in a snapshot, and below bit
31, which criu once used as a flag.
"""
_MAX_NAME_BYTES = 255 - len(restore_suffix(0)) - len(".cr.00000000.ghost")
"""The longest name that stays within NAME_MAX with our suffix and criu's."""


def write_image(folder: Path, number: int, file: Path) -> None:
    """Write criu's image of a deleted file, which criu calls a ghost (criu/files-reg.c, dump_ghost_file).

    :param number: the id by which remap-fpath.img refers to this image.
    :param file: the source of its bytes, owner, mode and times.
    """
    with file.open("rb") as source:
        file_stat = os.fstat(source.fileno())
        entry = images.message("ghost_file", "ghost_file_entry")(
            uid=file_stat.st_uid, gid=file_stat.st_gid, mode=file_stat.st_mode
        )
        for time, nanoseconds in ((entry.atim, file_stat.st_atime_ns), (entry.mtim, file_stat.st_mtime_ns)):
            time.tv_sec = nanoseconds // 10**9
            time.tv_usec = nanoseconds % 10**9 // 1000
        _write(_image(folder, number), entry, source)


def _image(folder: Path, number: int) -> Path:
    return folder / f"ghost-file-{number:x}.img"


def _write(path: Path, entry: Any, content: BinaryIO) -> None:
    header = entry.SerializeToString()
    with path.open("xb") as image:
        image.write(_MAGIC + _SIZE.pack(len(header)) + header)
        shutil.copyfileobj(content, image)


def read_header(folder: Path, number: int) -> Any:
    """Return the header of criu's image of a deleted (ghost) file, which has the file's owner and mode."""
    return images.head(_image(folder, number), "ghost_file", "ghost_file_entry")


def replace_header(folder: Path, number: int, entry: Any) -> None:
    """Replace the header of criu's image of a deleted (ghost) file, and keep the file's contents."""
    path = _image(folder, number)
    with path.open("rb") as old_image:
        old_image.seek(len(_MAGIC))
        (header_size,) = _SIZE.unpack(old_image.read(_SIZE.size))
        old_image.seek(header_size, os.SEEK_CUR)
        path.unlink()
        _write(path, entry, old_image)


def ghost_ids(folder: Path) -> dict[int, int]:
    """Map the id of each deleted file in criu's images in `folder` to the number of the image that has its
    bytes (ghost-file-N.img).
    """
    path = folder / "remap-fpath.img"
    remaps = images.load(path, "remap_file_path", "remap_file_path_entry") if path.exists() else []
    return {entry.orig_id: entry.remap_id for entry in remaps if entry.remap_type == _GHOST}


def temporary_names(folder: Path, root: Root = ROOT) -> list[Path]:
    """Return the temporary paths at which criu recreates the job's deleted files when it restores the images
    in `folder`.
    """
    remaps = ghost_ids(folder)
    if not remaps:
        return []
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    paths = (
        Path(f"{absolute(entry.reg.name)}.cr.{remaps[entry.id]:x}.ghost")
        for entry in entries
        if entry.id in remaps and entry.HasField("reg")
    )
    return [nearest_folder(path, root) / path.name for path in paths]


def make_names_unique(folder: Path, tree: int, root: Root) -> None:
    """Edit criu's images so that their restore creates no path for a deleted file that another restore may
    create at the same time.

    Trees and jobs that share a file system often hold the same deleted file, such as a library that was
    updated. criu creates it under a temporary name that contains its number, and then links it at its old
    path for a moment. So each file gets a number that no other snapshot or tree uses. A file that can't keep
    its path gets that number as a suffix, in the nearest folder that exists: `/opt/gone/libm.so` becomes
    `/opt/libm.so.cw-4f2a91c0`.

    :param tree: the tree's number in the job. Only tree 0 may keep paths, since all trees link at once.
    """
    numbers = _renumber(folder, tree)
    if not numbers:
        return
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    for entry in entries:
        path = Path(absolute(entry.reg.name))
        if entry.id not in numbers or not entry.HasField("reg") or str(path).startswith(KERNEL_FS_PREFIXES):
            continue
        number = numbers[entry.id]
        if tree == 0 and _can_keep_path(path, read_header(folder, number).mode, root):
            continue
        name = os.fsencode(original_path(path.name))[:_MAX_NAME_BYTES].decode(errors="ignore")
        new_path = nearest_folder(path, root) / (name + restore_suffix(number))
        # A folder's name that is not UTF-8 can't be written into the images.
        with suppress(UnicodeEncodeError):
            entry.reg.name = str(new_path).encode()
    images.store(folder / "files.img", entries)


def _renumber(folder: Path, tree: int) -> dict[int, int]:
    """Give the images of deleted files numbers that depend on the dump and the tree, and return the new
    :func:`ghost_ids`. Each restore of a snapshot gets the same numbers, and so finds what a killed one left.
    """
    old_numbers = sorted(set(ghost_ids(folder).values()))
    if not old_numbers:
        return {}
    first = _FIRST_UNIQUE_NUMBER + zlib.crc32(f"{images.run_id(folder)} {tree}".encode()) % _UNIQUE_NUMBERS
    new_numbers = {old: first + index for index, old in enumerate(old_numbers)}
    for old, new in new_numbers.items():
        _image(folder, old).rename(_image(folder, new))
    remaps = images.load(folder / "remap-fpath.img", "remap_file_path", "remap_file_path_entry")
    for remap in remaps:
        if remap.remap_type == _GHOST:
            remap.remap_id = new_numbers[remap.remap_id]
    images.store(folder / "remap-fpath.img", remaps)
    return ghost_ids(folder)


def _can_keep_path(path: Path, mode: int, root: Root) -> bool:
    """Return whether criu can recreate a deleted file at its old path while other jobs do the same."""
    # criu would create a missing or deleted folder, and fail to remove it while another restore uses it.
    if stat.S_ISDIR(mode) or not _is_folder(path.parent, root):
        return False
    # criu has one other name to try (`PATH.cr_link`). It must stay free for a job that links at that moment.
    return not exists(path, root) and len(os.fsencode(path.name)) <= _MAX_NAME_BYTES


def nearest_folder(path: Path, root: Root) -> Path:
    """Return the deepest existing folder above `path`."""
    parent = path.parent
    while not _is_folder(parent, root) and parent != parent.parent:
        parent = parent.parent
    return parent


def _is_folder(path: Path, root: Root) -> bool:
    try:
        return stat.S_ISDIR(stat_path(path, root).st_mode)
    except OSError:
        return False


def remove(ghosts: Iterable[Path], root: Root = ROOT, who: Credentials | None = None) -> None:
    """Remove the temporary files (`*.ghost`) that criu created for the job's deleted files and left behind.
    No restore of the same images may be running.
    """

    def unlink_all() -> None:
        for ghost in ghosts:
            with suppress(OSError), open_path(ghost.parent, root) as folder:  # usually absent
                os.unlink(ghost.name, dir_fd=folder.fd)

    call_as(who, unlink_all)
