"""Checks whether this node has what a tree's descriptors and mappings need. Nothing is changed."""

from __future__ import annotations

import errno
import os
import socket
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from cw_snapshot.snapshot.files.descriptors.needs import NodeNeeds
from cw_snapshot.snapshot.findings import Finding, refusal
from cw_snapshot.snapshot.kernel import holders, procfs
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import lstat_path, open_path, stat_path
from cw_snapshot.snapshot.network import bound_ports

_HUGE_PAGES = Path("/sys/kernel/mm/hugepages")
_ELSEWHERE = "or restore on another node"


def findings(needs: NodeNeeds, root: Root) -> Iterator[Finding]:
    """Yield a refusal for each thing that the tree's descriptors need and this node lacks, such as a device
    or huge pages, except for file locks (see :mod:`.locks`). Call it in the job's network namespace.
    """
    for special_file in needs.special_files:
        path = special_file["path"]
        why = _difference(path, special_file["mode"], root)
        if why:
            what = "a device or symbolic link that the job has open is missing or has changed"
            yield refusal("special-file", what, f"{path}: {why}", f"put it back, {_ELSEWHERE}")
    for path in needs.deleted_in:
        why = _why_not_writable(Path(path), root)
        if why:
            what = "criu can't recreate the job's deleted files in their folder"
            yield refusal("deleted-file", what, why, "make it a writable folder")
    for path in needs.filled_fifos:
        with suppress(OSError):
            holder = next(holders.of_file(path, stat_path(path, root)), None)
            if holder:
                what = "a FIFO is still open, so the job could read its unread bytes twice"
                yield refusal("fifo-in-use", what, f"{path}, by {holder}", "end that process first")
    for name in needs.abstract_names:
        yield from _check_abstract_name(name)
    if needs.interfaces:
        node_interfaces = set[str]()
        for index, name in socket.if_nameindex():
            node_interfaces.update((name, f"#{index}"))
        for interface in sorted(set(needs.interfaces) - node_interfaces):
            what = "a socket of the job is bound to a network interface that is not here"
            yield refusal("no-such-interface", what, interface, f"add the interface, {_ELSEWHERE}")
    for kind_and_port in needs.dual_stack:
        kind, _, port = kind_and_port.partition(":")
        yield from bound_ports.findings(
            [{"kind": kind, "state": "listening", "local": f"0.0.0.0:{port}", "remote": ""}]
        )
    for huge_pages in needs.huge_pages:
        yield from _check_huge_pages(huge_pages["exponent"], huge_pages["bytes"])


def _difference(path: str, mode: int, root: Root) -> str:
    """Return how the device or symbolic link at `path` differs from the one that the job had open, whose
    st_mode was `mode`; "" if it doesn't. Like criu, it compares only type and permissions (criu/files-reg.c,
    open_path).
    """
    stat_at = lstat_path if stat.S_ISLNK(mode) else stat_path
    try:
        current_mode = stat_at(path, root).st_mode
    except OSError as error:
        return str(error.strerror)
    return (
        ""
        if current_mode == mode
        else f"its mode is {stat.filemode(current_mode)}, and was {stat.filemode(mode)}"
    )


def _why_not_writable(path: Path, root: Root) -> str:
    """Return why criu can't recreate a job's deleted file in this folder, or "" if it can. If the folder is
    missing, its nearest existing ancestor is checked, since criu would use that (criu/files-reg.c,
    create_ghost).
    """
    for nearest in (path, *path.parents):
        with suppress(OSError), open_path(nearest, root) as handle:
            if not stat.S_ISDIR(handle.stat.st_mode):
                return f"{nearest}: it is not a folder"
            return f"{nearest}: it is read-only" if os.fstatvfs(handle.fd).f_flag & os.ST_RDONLY else ""
    return ""


def _check_abstract_name(type_and_name: str) -> Iterator[Finding]:
    kind, _, digits = type_and_name.partition(":")
    name = bytes.fromhex(digits)
    try:
        with socket.socket(socket.AF_UNIX, int(kind)) as probe:
            probe.bind(name)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            # The last two of the eight columns in /proc/net/unix are the inode and the name, with "@" for
            # NUL.
            text = name.replace(b"\0", b"@")
            rows = (
                line.split(maxsplit=7)
                for line in (procfs.PROC / "thread-self/net/unix").read_bytes().split(b"\n")
            )
            sockets = {f"socket:[{int(row[6])}]" for row in rows if row[7:] == [text]}
            holder = holders.describe_first(holders.find(lambda target: target in sockets))
            yield refusal(
                "socket-name-in-use",
                "the abstract name of a unix socket of the job is in use here",
                f"{os.fsdecode(text)}, {holder}",
                f"kill the process that holds the name, {_ELSEWHERE}",
            )


def _check_huge_pages(exponent: int, size: int) -> Iterator[Finding]:
    """Yield a refusal if too few huge pages are free (Documentation/admin-guide/mm/hugetlbpage.rst)."""
    page_bytes = 1 << exponent if exponent else procfs.meminfo().get("Hugepagesize", 1 << 21)
    pool = _HUGE_PAGES / f"hugepages-{page_bytes >> 10}kB"
    free = 0
    if not _HUGE_PAGES.parent.exists():
        return  # no sysfs to ask
    with suppress(OSError):
        count = {
            counter: int((pool / f"{counter}_hugepages").read_text())
            for counter in ("free", "resv", "surplus", "nr_overcommit")
        }
        unreserved = count["free"] - count["resv"]
        allocatable = max(0, count["nr_overcommit"] - count["surplus"])
        free = unreserved + allocatable
    if free < size // page_bytes:
        yield refusal(
            "huge-pages",
            "this node has too few free huge pages for the job",
            f"{size // page_bytes} of {page_bytes >> 10} KiB needed, {free} free",
            f"raise {pool}/nr_hugepages, {_ELSEWHERE}",
        )
