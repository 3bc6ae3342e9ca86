"""Who besides its owner may read a repository in a directory, such as replicas that run under another uid.

New files and directories get the group of the repository's config, and its read permissions for group and
others. The config is created with mode 0600, so a repository is private until its owner runs
`chgrp -R GROUP` and `chmod -R g+rX` on it. The directory's own mode does not count: it is often 0755 only
because somebody made it before `repo init`.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.storage.backends.layout import CONFIG
from cw_snapshot.storage.backends.safe_open import descriptor_path


@dataclass(frozen=True, slots=True)
class Readers:
    """The group and the permissions that a repository's files shall have."""

    gid: int
    bits: int
    """`S_IRGRP`, `S_IROTH` or both."""

    def admit(self, descriptor: int) -> None:
        """Let these readers read an open file or directory, as far as the kernel allows us to change it."""
        path = descriptor_path(descriptor)
        status = os.fstat(descriptor)
        bits = self.bits
        if bits & stat.S_IRGRP and status.st_gid != self.gid:
            try:
                os.chown(path, -1, self.gid)
            except OSError:
                # We are no member of that group. Our own group may read only if everybody may.
                bits = stat.S_IRGRP | stat.S_IROTH if bits & stat.S_IROTH else 0
        if stat.S_ISDIR(status.st_mode):
            bits |= bits >> 2  # add the x bit to each r bit, so that readers can enter the directory
        missing_bits = bits & ~status.st_mode
        if missing_bits:
            with suppress(PermissionError):  # another writer's directory
                path.chmod(stat.S_IMODE(status.st_mode) | bits)


def readers_of(root: Path) -> Readers | None:
    """Return who else may read the repository in `root`, or None if it is private.

    Root stores memory images, so it believes only a config that no other user can have put there.
    """
    try:
        config = (root / CONFIG).lstat()
    except FileNotFoundError:
        return None
    bits = config.st_mode & (stat.S_IRGRP | stat.S_IROTH)
    if not bits or not stat.S_ISREG(config.st_mode):
        return None
    if os.geteuid() == 0:
        folder = root.stat()
        # A config's owner chooses its group and mode, and so would choose who reads root's images.
        if config.st_uid != 0:
            return None
        # Whoever owns the directory, or may write to it, can put another file in the config's place.
        others_may_write = folder.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
        if folder.st_uid != 0 or others_may_write:
            return None
    return Readers(config.st_gid, bits)
