"""Reads and edits ghost files: criu's name for a job's deleted files, whose bytes are in its images.

criu recreates them next to the deleted name while it restores, and leaves them behind if it is killed. It
names them `PATH.cr.ID.ghost` and refuses to use one that exists (criu/files-reg.c, ghost_path and
mkreg_ghost); if the folder is gone, it uses the nearest ancestor (trim_last_parent).
"""

from __future__ import annotations

import os
import re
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
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT, open_path, stat_path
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


def make_names_unique(folder: Path, restorer: str, root: Root) -> list[Path]:
    """In criu's images, give each deleted file a path that no other restore uses, in a folder that exists,
    and return those paths. For example, `/opt/gone/libm.so` becomes `/opt/libm.so.cw-4f2a91c0`.

    Trees and jobs that share a file system often hold the same deleted file, such as a library that was
    updated. criu recreates it for a moment, together with its missing folders, so their restores would
    collide at the old path.

    :param restorer: tells this restore from others of the same dump. A repeated attempt gives the same text,
        and so finds what a killed one has left.
    """
    numbers = ghost_ids(folder)
    if not numbers:
        return []
    seed = zlib.crc32(os.fsencode(f"{images.run_id(folder)} {restorer}"))
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    new_paths = []
    for entry in entries:
        if entry.id not in numbers or not entry.HasField("reg"):
            continue
        path = absolute(entry.reg.name)
        if path.startswith(KERNEL_FS_PREFIXES):
            continue
        parent, name = os.path.split(original_path(path))
        # Only UTF-8 can be written into the images, so the path is cut at the first folder with other bytes.
        parent = re.sub("/[^/]*[\\udc80-\\udcff].*", "", parent, flags=re.DOTALL)
        name = os.fsencode(name)[:_MAX_NAME_BYTES].decode(errors="ignore")
        name += restore_suffix(seed + numbers[entry.id])
        new_paths.append(nearest_folder(Path("/", parent, name), root) / name)
        entry.reg.name = str(new_paths[-1])
    images.store(folder / "files.img", entries)
    return new_paths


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
    """Remove the temporary files and empty folders that criu created for the job's deleted ones and left
    behind. The restore that uses these paths must not be running.
    """

    def unlink_all() -> None:
        for ghost in ghosts:
            with suppress(OSError), open_path(ghost.parent, root) as folder:  # usually absent
                try:
                    os.unlink(ghost.name, dir_fd=folder.fd)
                except IsADirectoryError:
                    os.rmdir(ghost.name, dir_fd=folder.fd)

    call_as(who, unlink_all)
