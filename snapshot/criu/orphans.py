"""The image file that lists a job's orphans: processes whose parent has exited.

criu can dump only one root. So our library shows it the orphans as children of the root, and its images say
so, too. Our libraries in criu read this image (criu_cow_c/base/orphans.h).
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
        (folder / _IMAGE).write_text(" ".join(str(m.ns_pid) for m in (tree.root, *tree.orphans)) + "\n")


def read(folder: Path) -> set[int]:
    """Return the pids of the dumped tree's orphans: processes whose parent had exited."""
    try:
        return {int(word) for word in (folder / _IMAGE).read_bytes().split()[1:]}
    except FileNotFoundError:
        return set()
    except ValueError as error:
        raise ImageDamagedError(path=folder / _IMAGE, why="it is no list of pids") from error


def adopted_by_root(folder: Path) -> list[int]:
    """Return the children of the dumped tree's root process that are in another process's session, not
    counting orphans that we dumped as its children. On restore a temporary process of criu's forks them and
    exits, so the root gets them back only if it is init or a subreaper (criu/pstree.c, prepare_pstree_ids).
    """
    (root, *others), orphans = images.tasks(folder), read(folder)
    return [
        t.ns_pid
        for t in others
        if t.parent == root.ns_pid != 1 and t.sid not in (root.sid, t.ns_pid) and t.ns_pid not in orphans
    ]


def root_is_subreaper(folder: Path) -> bool:
    (core,) = images.load(folder / f"core-{images.tasks(folder)[0].ns_pid}.img", "core", "core_entry")
    return bool(core.tc.child_subreaper)


def prepare_restore(folder: Path) -> None:
    """If the tree's root process was a subreaper, and must adopt children that criu forks from temporary
    processes, tell our library in criu to make it one before those processes exit. criu itself does it too
    late.
    """
    if adopted_by_root(folder) and root_is_subreaper(folder):
        (folder / _SUBREAPER).touch()


def misparented_by_plain_criu(folder: Path) -> list[int]:
    """Return the processes that criu without our library would restore under another parent than they had."""
    (root, *others), orphans = images.tasks(folder), read(folder)
    siblings = [t.ns_pid for t in others if t.ns_pid in orphans and t.sid in (root.sid, t.ns_pid)]
    return siblings + adopted_by_root(folder)
