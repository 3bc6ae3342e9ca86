"""Lists the files that a container has created, changed or deleted.

For an overlay, its upper layer is read only to learn which paths have changed
(Documentation/filesystems/overlayfs.rst). Their attributes and contents are read through the container's own
mount, so we need not decode whiteouts (the overlay's markers of deleted names) and metadata-only copies.

The container of a Slurm task has no upper layer that we could read: its root is an unpacked image, or an
overlay of its user's. There a file counts as changed if its ctime is not older than the task.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import NamedTuple

from cw_snapshot.snapshot.files.container.areas import WritableAreas
from cw_snapshot.snapshot.files.take.required_paths import birth_time
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, open_beneath
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path

AS_FOLDER = os.O_RDONLY | os.O_DIRECTORY
VANISHED = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EXDEV)
"""The errno values which mean that a container's file was deleted, or has become a symbolic link or a mount
point, between our listing its folder and opening it. Such a file is skipped.
"""
ARRIVING = ".cw-arriving-"
"""The beginning of the names under which a migration keeps files at the top of an area. They are no changes
of the container.
"""
FolderShortcut = Callable[[str, int, str], list[tuple[str, bool]] | None]
"""A callback that lets :func:`walk` skip listing a folder. It gets the folder's path, a descriptor of its
mount point, and its path relative to that. It returns None to have the folder listed, or else the paths of
its subfolders and whether each is opaque in the sense of overlayfs.
"""


class WalkedEntry(NamedTuple):
    """A file, folder or deleted name that :func:`walk` found on one of a container's writable mounts."""

    path: str
    stat: os.stat_result
    """The result of lstat(2); for a deleted name, that of the overlay's whiteout."""
    folder: int
    """An open descriptor of the folder that contains this file. It is valid only until :func:`walk` is asked
    for the next file.
    """
    name: str
    deleted: bool = False
    opaque: bool = False
    """For a folder: whether it hides what the container's image has at that path."""
    of_image: str = ""
    """For a folder that a Slurm task has changed: as `ChangeEntry.target`."""


@contextmanager
def opened_beneath(folder: int, path: str, flags: int = AS_FOLDER) -> Iterator[int]:
    """Open a path below `folder` without following links or leaving its mount, and yield the descriptor.
    Leading slashes are ignored.
    """
    fd = open_beneath(folder, path.lstrip("/") or ".", flags)
    try:
        yield fd
    finally:
        os.close(fd)


def root_identity(root: ContainerRoot) -> str:
    """Return a text that distinguishes a container's root folder from any other's; "" where that is not
    possible.
    """
    with open_path("/", root) as top:
        if not root.upper:
            return ""
        created = birth_time(top)
        return f"{top.stat.st_ino}:{created}" if created else ""


def walk(
    root: ContainerRoot, areas: WritableAreas, area: str, known: FolderShortcut = lambda *_: None
) -> Iterator[WalkedEntry]:
    """Yield every path that the container has created, changed or deleted on the mount at `area`, folders
    before their contents.

    :param areas: all the container's mounts. The walk enters no other mount.
    :param known: lets the caller skip folders whose contents it knows; by default all are listed.
    """
    with ExitStack() as stack:
        mount_fd = stack.enter_context(open_path(area, root)).fd
        if root.task_began_ns:
            # Apptainer's overlay begins empty, and a change copies up all folders above it.
            has_ancestors = root.is_apptainers and areas.is_overlay
            yield from _newer_than(root.task_began_ns, mount_fd, area, areas, has_ancestors=has_ancestors)
            return
        upper_fd = None
        if area == "/" and root.upper is not None:
            upper_fd = os.open(root.upper, os.O_PATH | os.O_DIRECTORY)
            stack.callback(os.close, upper_fd)
        pending = [(area.rstrip("/"), False)]
        while pending:
            path, opaque = pending.pop()
            relative = path[len(area) :]
            try:
                subfolders = known(path, mount_fd, relative.lstrip("/"))
                if subfolders is not None:
                    pending += subfolders
                    continue
                # The upper layer has just the changed names. In an opaque folder, and on a mount that is no
                # overlay, every name counts as changed.
                layer_fd = mount_fd if upper_fd is None or opaque else upper_fd
                with (
                    opened_beneath(mount_fd, relative) as folder_fd,
                    opened_beneath(layer_fd, relative) as listing_fd,
                ):
                    for walked in _list(path, folder_fd, listing_fd, areas):
                        if not stat.S_ISDIR(walked.stat.st_mode) or walked.deleted:
                            yield walked
                            continue
                        hides_image = opaque or (
                            upper_fd is not None and _hides_the_image(listing_fd, walked.name)
                        )
                        pending.append((walked.path, hides_image))
                        yield walked._replace(opaque=hides_image)
            except OSError as error:
                if error.errno not in VANISHED:
                    raise OSError(error.errno, error.strerror, path or "/") from None


def _list(parent: str, folder_fd: int, listing_fd: int, areas: WritableAreas) -> Iterator[WalkedEntry]:
    """Yield each name in the folder `listing_fd`, as the container sees it in `folder_fd`."""
    with os.scandir(listing_fd) as entries:
        for entry in entries:
            name = entry.name
            path = f"{parent}/{name}"
            if path in areas.points:  # not even stat: a volume may hang
                continue
            if name.startswith(ARRIVING) and (parent or "/") in areas.points:
                continue
            try:
                yield WalkedEntry(path, os.lstat(name, dir_fd=folder_fd), folder_fd, name)
            except FileNotFoundError:
                # A name in the upper layer that the container does not see is a whiteout.
                with suppress(FileNotFoundError):
                    yield WalkedEntry(path, os.lstat(name, dir_fd=listing_fd), folder_fd, name, deleted=True)


def _newer_than(
    began_ns: int, mount_fd: int, area: str, areas: WritableAreas, *, has_ancestors: bool
) -> Iterator[WalkedEntry]:
    """Yield what has changed on a mount since a time, and the folders that lead to it.

    :param has_ancestors: the folders above a changed file have changed too, so the others are not entered.
    """
    # Each folder comes with those of its ancestors and itself that may not have been yielded yet.
    pending: list[tuple[str, list[WalkedEntry]]] = [(area.rstrip("/"), [])]
    yielded: set[str] = set()
    while pending:
        path, above = pending.pop()
        is_changed = bool(above) and above[-1].stat.st_ctime_ns >= began_ns
        try:
            with opened_beneath(mount_fd, path[len(area) :]) as folder_fd:
                listed = list(_list(path, folder_fd, folder_fd, areas))
                changed = [walked for walked in listed if walked.stat.st_ctime_ns >= began_ns]
                if is_changed:
                    above[-1] = above[-1]._replace(of_image=_names_older_than(began_ns, listed))
                if is_changed or changed:
                    yield from (folder for folder in above if folder.path not in yielded)
                    yielded.update(folder.path for folder in above)
                yield from (walked for walked in changed if not stat.S_ISDIR(walked.stat.st_mode))
        except OSError as error:
            if _may_be_skipped(error, is_changed=is_changed):
                continue
            raise OSError(error.errno, error.strerror, path or "/") from None
        entered = changed if has_ancestors else listed
        pending += (
            (walked.path, [*above, walked]) for walked in entered if stat.S_ISDIR(walked.stat.st_mode)
        )


def _names_older_than(began_ns: int, listed: list[WalkedEntry]) -> str:
    return "/" + "/".join(sorted(walked.name for walked in listed if walked.stat.st_ctime_ns < began_ns))


def _may_be_skipped(error: OSError, *, is_changed: bool) -> bool:
    """Return whether a folder that can't be listed is gone, or is the image's and closed to the job too."""
    return error.errno in VANISHED or (error.errno == errno.EACCES and not is_changed)


def _hides_the_image(upper_fd: int, name: str) -> bool:
    """Return whether a folder in an overlay's upper layer has replaced a folder of the container's image, or
    is such a folder under a new name.
    """
    path = f"/proc/self/fd/{upper_fd}/{name}"
    with suppress(FileNotFoundError):
        attributes = os.listxattr(path, follow_symlinks=False)
        return any(attribute.endswith((".overlay.opaque", ".overlay.redirect")) for attribute in attributes)
    return False
