"""Writes and reads orphans.img, our addition to criu's images. It lists a job's orphans: processes whose
parent has exited.

criu can dump only the descendants of one process. So our library in criu presents the orphans as children of
the tree's root process, and criu's own images record them that way. Our libraries in criu read orphans.img to
know which processes those are (native/criu_cow/base/orphans.h).
"""

from __future__ import annotations

from pathlib import Path

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.criu.images import ImageDamagedError
from cw_snapshot.snapshot.kernel.tree import Tree

_IMAGE = "orphans.img"
_SUBREAPER = "subreaper"


def write(folder: Path, tree: Tree) -> None:
    """Write our image file that lists the tree's orphans (processes whose parent has exited), if it has any.
    Call it before criu freezes the stopped tree.
    """
    if tree.orphans:
        pids = [member.ns_pid for member in (tree.root, *tree.orphans)]
        (folder / _IMAGE).write_text(" ".join(map(str, pids)) + "\n")


def read(folder: Path) -> set[int]:
    """Return the pids of the dumped tree's orphans: processes whose parent had exited."""
    try:
        # The first word is the root's pid.
        return {int(word) for word in (folder / _IMAGE).read_bytes().split()[1:]}
    except FileNotFoundError:
        return set()
    except ValueError as error:
        raise ImageDamagedError(path=folder / _IMAGE, why="the file is not a list of pids") from error


def adopted_by_root(folder: Path) -> list[int]:
    """Return the pids of the processes that the tree's root process would have to adopt in a restore.

    They are its children that are in a session which is neither the root's nor their own, except those that
    orphans.img lists. criu forks them from a temporary process that then exits, so they become the root's
    children again only if it is init or a subreaper (criu/pstree.c, prepare_pstree_ids).
    """
    root, *others = images.tasks(folder)
    orphans = read(folder)
    if root.ns_pid == 1:  # init adopts them without our help
        return []
    children = [task for task in others if task.parent == root.ns_pid and task.ns_pid not in orphans]
    return [child.ns_pid for child in children if child.sid not in (root.sid, child.ns_pid)]


def root_is_subreaper(folder: Path) -> bool:
    root = images.tasks(folder)[0]
    (core,) = images.load(folder / f"core-{root.ns_pid}.img", "core", "core_entry")
    return bool(core.tc.child_subreaper)


def prepare_restore(folder: Path) -> None:
    """If needed, tell our library in criu to make the tree's root process a subreaper early in the restore.

    criu forks some of the root's children from temporary processes, which then exit. A root that was a
    subreaper must be one again by then to adopt those children, and criu itself sets that flag too late.
    """
    if adopted_by_root(folder) and root_is_subreaper(folder):
        (folder / _SUBREAPER).touch()


def misparented_by_plain_criu(folder: Path) -> list[int]:
    """Return the processes that criu without our library would restore under another parent than they had."""
    root, *others = images.tasks(folder)
    orphans = read(folder)
    siblings = [
        task.ns_pid for task in others if task.ns_pid in orphans and task.sid in (root.sid, task.ns_pid)
    ]
    return siblings + adopted_by_root(folder)
