"""The options and environment of criu's dump and restore requests."""

from __future__ import annotations

from typing import Any

from cw_snapshot.snapshot.criu.binary import rpc
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.tree import TreeProcess
from cw_snapshot.snapshot.native import plugin_dir

_GHOST_LIMIT = (1 << 32) - 1
"""The size limit in bytes for an open but deleted file, which criu copies into its images (a "ghost file").
It is the largest value that criu's 32-bit option can hold.
"""

_WARNINGS = 2
"""The least verbose log level with which we run criu's dump. From this level on, criu logs warnings about
process state that it leaves out of its images, and snapshot/files/special/lost_state.py reads them.
"""


NO_BREAKPOINTS = {"CRIU_FAULT": "130"}
"""The environment variable that keeps criu from using hardware breakpoints (criu/include/fault-injection.h,
FI_NO_BREAKPOINTS). criu then traces system calls to see when the code that it injects into a process has
finished. Removing a breakpoint waits for an RCU grace period, which would add 10-20 ms per process to the
pause.
"""


def dump_environment(*, journal: int, flags: int, hold: int, links: int, images: int) -> dict[str, str]:
    """Return the environment for a criu that dumps. It tells our library in criu
    (native/criu_cow/dump/plugin.c) the numbers of the inherited descriptors below.

    :param journal: the file in which we tell the library which shadows to make.
    :param flags: a file with the VmFlags (as in /proc/PID/smaps) of the job's memory mappings.
    :param hold: the socket on which the library reports that it keeps the processes frozen.
    :param links: the file in which the library lists open files whose path was deleted, but which have
        another hard link.
    :param images: the folder of criu's images.
    """
    from cw_snapshot.snapshot.kernel.pagemap import scan_is_switched_off  # imports numpy, which `ps` must not

    variables = {
        "CRIU_LIBS_DIR": str(plugin_dir()),
        "CW_COW_JOURNAL": str(journal),
        "CW_COW_VMFLAGS": str(flags),
        "CW_COW_HOLD": str(hold),
        "CW_COW_LINKS": str(links),
        "CW_IMAGES": str(images),
    }
    if scan_is_switched_off():
        variables["CW_COW_TEST_NO_PAGEMAP_SCAN"] = "1"
    return NO_BREAKPOINTS | variables


def _common(images_fd: int, log: str, log_level: int) -> Any:
    return rpc().criu_opts(
        images_dir_fd=-1,
        # The folder is inherited: a path would have to exist in the job's mount namespace too.
        images_dir=f"/proc/self/fd/{images_fd}",
        log_level=log_level,
        log_file=log,
        notify_scripts=True,
        tcp_established=True,
        network_lock=rpc().NFTABLES,
        ext_unix_sk=True,
        file_locks=True,
        link_remap=True,
    )


def dump_options(root: TreeProcess, images_fd: int, *, log_level: int) -> Any:
    """Return the options that dump the tree of `root` and leave it alive."""
    options = _common(images_fd, "dump.log", max(log_level, _WARNINGS))
    options.pid = root.ns_pid
    options.leave_running = True
    # Skip connections that are not accepted yet. network/tcp/drain.py checks that none is the job's own.
    options.tcp_skip_in_flight = True
    options.ghost_limit = _GHOST_LIMIT
    stat = procfs.read_stat(root.pid)
    # A root that leads no session (a plain `python train.py &`) is dumped as part of a shell's job.
    options.shell_job = stat.session != root.pid
    return options


def restore_options(images_fd: int, *, shell_job: bool, log_level: int) -> Any:
    """Return the options that restore a tree as the child of criu's parent (cw-init)."""
    options = _common(images_fd, "restore.log", log_level)
    # A sibling of criu survives criu's exit even if it asked to die with its parent.
    options.rst_sibling = True
    options.shell_job = shell_job
    # The tasks stay in the cgroup of cw-init: the one of the new allocation.
    options.manage_cgroups = True
    options.manage_cgroups_mode = rpc().IGNORE
    return options
