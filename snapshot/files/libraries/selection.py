"""Chooses the mapped libraries that a snapshot stores a copy of. No I/O.

A library's path alone decides whether it counts as part of the operating system. Asking dpkg or rpm takes up
to seconds, and they don't know the files that install scripts generate, such as locale-archive.

A take reads the chosen libraries after the pause. A migration sends them before the pause.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass

from cw_snapshot.snapshot.files.records import OLD_COPY
from cw_snapshot.snapshot.runtimes.injected_files import is_driver_file

_OWN_FILE_BYTES = 4 << 20
_OWN_TOTAL_BYTES = 32 << 20
"""The limit on the total size of the libraries outside the system's folders that a snapshot copies. It is low
because a Python environment has gigabytes of them, and updates of the node's packages don't change them.
"""
_MAX_FILES = 512
"""The limit on the number of libraries that a snapshot copies. The take keeps a descriptor of each open until
it is stored.
"""

DRIVER_FIX = "the library is part of the GPU driver or of rdma-core: use a node that has the job's version"
"""What to do about such a library that is missing or different. A copy would not fit the node's kernel."""

_SYSTEM = re.compile(r"/(usr/(?!local/)|(s?bin|lib(32|64)?)/)")
_DRIVER = re.compile(
    r".*/(lib(cuda|cudadebugger|nvcuvid|nvoptix|nvidia-[^/]+|[^/]+_nvidia|gdrapi"
    r"|ibverbs|rdmacm|mlx[45]|efa|mana|hns|ionic|[^/]+-rdmav\d+)"
    r"(-[0-9a-f]{8})?"  # as auditwheel names it in a wheel
    r"\.so[.\d]*|libibverbs/[^/]+)",
    re.DOTALL,
)


@dataclass(frozen=True, slots=True)
class MappedLibrary:
    """A library or other file that the job has mapped and can't write, of which a snapshot may
    store a copy.
    """

    path: str
    size: int
    code: bool
    """Whether any mapping of the file is executable."""
    old_copy: bool = False
    """Whether the file is a snapshot's copy of a library, which an earlier restore wrote for the job. No
    other node has that file, so a take always stores it again.
    """


def is_system(path: str) -> bool:
    """Return whether a path lies where only the system's packages install files."""
    return bool(_SYSTEM.match(path))


def is_driver(path: str) -> bool:
    """Return whether a library is part of the GPU driver or of rdma-core, which must fit the node's kernel
    and devices.
    """
    return bool(_DRIVER.fullmatch(path)) or is_driver_file(path)


def choose(mapped: Iterable[MappedLibrary], budget: int) -> list[MappedLibrary]:
    """Choose which of a job's mapped libraries a snapshot stores.

    Libraries that an earlier restore took from its snapshot are always chosen. The system's libraries and
    then the job's own small ones follow, up to `budget` bytes. The smallest come first, so that one large
    library does not displace libc.
    """
    files = [file for file in mapped if file.size and not is_driver(file.path)]
    files.sort(key=lambda file: (file.size, file.path))
    old_copies = [file for file in files if file.old_copy]
    # A user's file that is merely named like an old copy is left out. A restore would read an original path
    # from that name, and tell the user about the file there.
    candidates = [file for file in files if not OLD_COPY.fullmatch(file.path)]

    system_libraries = _within([file for file in candidates if is_system(file.path)], budget)
    remaining_budget = budget - sum(file.size for file in system_libraries)

    job_libraries = [file for file in candidates if file.code and not is_system(file.path)]
    small_libraries = [file for file in job_libraries if file.size <= _OWN_FILE_BYTES]
    chosen = system_libraries + _within(small_libraries, min(remaining_budget, _OWN_TOTAL_BYTES))
    return old_copies + chosen[:_MAX_FILES]


def _within(ascending: list[MappedLibrary], budget: int) -> list[MappedLibrary]:
    for count, file in enumerate(ascending):
        budget = budget - file.size
        if budget < 0:
            return ascending[:count]
    return ascending
