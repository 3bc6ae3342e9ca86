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
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.records import KERNEL_FS_PREFIXES, absolute
from cw_snapshot.snapshot.kernel.access.credentials import Credentials, call_as
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT, open_path, stat_path

_GHOST = 1
"""The `remap_type` with which criu marks a deleted file whose bytes are in its images
(criu/images/remap-file-path.proto).
"""


_MAGIC = struct.pack("<II", 0x54564319, 0x52583605)
"""The first bytes of criu's image of a deleted file: IMG_COMMON_MAGIC and GHOST_FILE_MAGIC
(criu/include/magic.h).
"""
_SIZE = struct.Struct("<I")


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


def make_names_unique(folder: Path, tree: int) -> None:
    """In criu's images, add a suffix for this tree to the paths of its deleted files. criu briefly recreates
    each deleted file at its old path, so trees that share a file system would otherwise collide there.

    :param tree: the tree's number in the job; tree 0 keeps its paths.
    """
    if not tree:
        return
    deleted = images.remapped(folder)
    if not deleted:
        return
    suffix = f".tree{tree}"
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    for entry in entries:
        reg = entry.reg
        if entry.id not in deleted or not stat.S_ISREG(reg.mode):
            continue
        # A name that is not UTF-8 comes as bytes, and can't be written back.
        if isinstance(reg.name, str) and not absolute(reg.name).startswith(KERNEL_FS_PREFIXES):
            reg.name = reg.name.removesuffix(suffix) + suffix
    images.store(folder / "files.img", entries)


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
