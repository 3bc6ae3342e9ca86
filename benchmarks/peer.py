"""Plain criu, as an engineer would use it: the peer of the benchmarks.

It dumps the same jobs, with images on a tmpfs, without our page mask and plugin. The
preloaded library is passive without a journal; it only lets criu 4.1 read sockets on kernels that
it does not know (native/criu_cow/dump_fixes/criu_compat.c).
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.native import plugin_path

_OPTIONS = (
    "--tcp-established",
    "--network-lock=nftables",
    "--file-locks",
    "--link-remap",
    "--ext-unix-sk",
    "--ghost-limit=4G",
)
_ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}


def fresh_folder(name: str) -> Path:
    folder = Path("/dev/shm") / f"cw-bench-{name}"
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(mode=0o700)
    return folder


def dump(root: int, folder: Path, *options: str) -> None:
    """`criu dump --leave-running` of the tree below `root` into `folder`; `options` override others."""
    criu = find_criu().command("dump", preload=plugin_path())
    words = [
        "-t",
        str(procfs.ns_pid(root)),
        "-D",
        str(folder),
        "-o",
        "dump.log",
        "--leave-running",
        *_OPTIONS,
    ]
    enter = ["nsenter", f"--target={root}", "--pid", "--mount", "--"]
    subprocess.run([*enter, *criu, *words, *options], env=_ENVIRONMENT, check=True, capture_output=True)
