"""The checks of `doctor` for the net plugin: whether its RDMA transport can run here, and which NICs are
disabled.
"""

from __future__ import annotations

import ctypes
import os
import resource
from collections.abc import Iterator
from contextlib import suppress

from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.gpu.nccl import disabled_nics

_LIBRARY = "libibverbs.so.1"
_LEAST_LOCKED = 1 << 30


def check_transport() -> Iterator[Finding]:
    """Suggest the RDMA transport where there are devices; no findings on a machine without any.

    A missing requirement is a warning only if the environment chooses that transport. Nobody has to use it,
    and a container brings its own library and limits.
    """
    transport = os.environ.get("CWSNAP_NET_TRANSPORT", "")
    if transport not in ("", "tcp", "rdma"):
        what = f"CWSNAP_NET_TRANSPORT is {transport!r}, with which our net plugin does not start"
        yield Finding("rdma", Severity.WARNING, what, fix="set CWSNAP_NET_TRANSPORT to 'rdma' or 'tcp'")
    rdma_is_chosen = transport == "rdma"
    severity = Severity.WARNING if rdma_is_chosen else Severity.OK
    rails = disabled_nics.rails()
    if not rails:
        if rdma_is_chosen:
            what = "CWSNAP_NET_TRANSPORT is rdma, but this machine has no RDMA device"
            yield Finding(
                "rdma",
                severity,
                what,
                "/sys/class/infiniband",
                "load the NIC's driver, or unset CWSNAP_NET_TRANSPORT",
            )
        return
    gain = "and survives dead links" if len(rails) > 1 else "but needs a second port to survive a dead link"
    what = (
        f"RDMA ports {', '.join(rails)}: with CWSNAP_NET_TRANSPORT=rdma our net plugin uses them, "
        f"{gain}. No real NIC has run that transport yet; see docs/guides/rdma.md"
    )
    yield Finding("rdma", Severity.OK, what)
    try:
        ctypes.CDLL(_LIBRARY)
    except OSError as error:
        what = f"{_LIBRARY} is missing here, which a job over RDMA needs"
        yield Finding(
            "rdma-library", severity, what, str(error), "install the package libibverbs1 or libibverbs"
        )
    limit, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    if limit != resource.RLIM_INFINITY and limit < _LEAST_LOCKED:
        what = f"only {limit >> 10} KiB of memory may be locked here, too little for a user's job over RDMA"
        fix = "use `ulimit -l unlimited`, systemd's LimitMEMLOCK=infinity, or `--ulimit memlock=-1`"
        yield Finding("rdma-memlock", severity, what, "RLIMIT_MEMLOCK", fix)


def check_disabled_nics() -> Iterator[Finding]:
    with suppress(OSError):  # a sandbox may forbid netlink
        for nic in sorted(disabled_nics.marked()):
            fix = f"after the NIC's maintenance, run `cw-snapshot network enable {nic}`"
            yield Finding("nic-disabled", Severity.WARNING, f"{nic} is disabled for our net plugin", fix=fix)
