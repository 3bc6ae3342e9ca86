"""Runs the repairs of criu's images at the right points of a take and a restore.

criu writes some state wrongly, or in a form that no restore could use. Each such fault has a module of its
own.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from cw_snapshot.snapshot.criu import orphans
from cw_snapshot.snapshot.files.descriptors import posix_locks
from cw_snapshot.snapshot.files.special import deleted_links as linked_files
from cw_snapshot.snapshot.files.special import lost_state, watches
from cw_snapshot.snapshot.files.special import timers as timer_images
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.images.edits import daemon_caches
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT
from cw_snapshot.snapshot.kernel.tree import TreeProcess
from cw_snapshot.snapshot.network.tcp import windows
from cw_snapshot.snapshot.network.unix import passed_descriptors
from cw_snapshot.snapshot.network.unix import peer_images as unix_images

_AFTER_PAUSE: tuple[Callable[[Path], list[Finding]], ...] = (
    timer_images.patch_images,
    lost_state.findings_after_dump,
    unix_images.patch_images,
    passed_descriptors.order_pairs,
)
_OF_OLDER_SNAPSHOTS: tuple[Callable[[Path], object], ...] = (
    timer_images.patch_images,
    passed_descriptors.order_pairs,
)


def prepare(folder: Path, members: Sequence[TreeProcess]) -> None:
    """Look up the facts, such as the paths of files that the tree watches with inotify, that criu or our
    corrections of its images will need in the pause, and save them in the images' `folder`. Call it while the
    job still runs, to keep the pause short.
    """
    linked_files.prepare(folder, members)
    watches.prepare(folder, members)
    unix_images.prepare(folder)
    daemon_caches.prepare(folder, members)


def while_stopped(folder: Path, root: Root, members: Sequence[TreeProcess]) -> list[Finding]:
    """Make those corrections of criu's images that need the job to be stopped. They lengthen the pause.

    :param folder: criu's images.
    :param root: our path to the job's file system root.
    :returns: findings for the user.
    """
    posix_locks.add_inherited(folder, members)
    return linked_files.patch_images(folder, root, members)


def after_pause(folder: Path) -> list[Finding]:
    """Make those corrections of criu's images that can wait until the job runs again, before the images are
    stored.
    """
    daemon_caches.replace_with_stale(folder)
    return [finding for repair in _AFTER_PAUSE for finding in repair(folder)]


def before_restore(folder: Path, root: Root = ROOT) -> list[str]:
    """Adapt criu's images in `folder` to this machine before a restore. Call it after the job's files are in
    place. The caller must remove `folder` once the job runs.

    :returns: notes for the user about what was changed.
    """
    make_restorable(folder)
    orphans.prepare_restore(folder)
    return watches.substitute_missing(folder, root)


def make_restorable(folder: Path) -> None:
    """Correct what the kernel would refuse to restore, and what older versions of cw-snapshot stored wrongly.
    Every restore needs this, and so does an export for plain criu. Correct images are left unchanged.
    """
    for repair in _OF_OLDER_SNAPSHOTS:
        repair(folder)
    windows.patch_images(folder)
