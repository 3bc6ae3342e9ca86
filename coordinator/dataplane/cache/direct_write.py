"""Writing a file past the page cache (O_DIRECT, open(2)).

The kernel then neither clears new pages nor copies into them, which costs a quarter of a save's CPU time. And
it keeps no dirty pages in memory that the node's next job is about to need.
"""

from __future__ import annotations

import errno
import fcntl
import os

from cw_snapshot.storage.pages import PAGE_SIZE, Bytes


def write_whole_pages(fd: int, data: Bytes) -> int:
    """Write as much of `data` directly as can be, and return how many bytes. The caller writes the rest.

    That is none unless `data` begins at a page in memory, and the file system takes such writes.
    """
    pages = memoryview(data)[: len(data) - len(data) % PAGE_SIZE]
    flags = fcntl.fcntl(fd, fcntl.F_GETFL)
    try:
        fcntl.fcntl(fd, fcntl.F_SETFL, flags | os.O_DIRECT)
        return os.write(fd, pages)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return 0
    finally:
        fcntl.fcntl(fd, fcntl.F_SETFL, flags)
