"""Reports a GPU job whose NCCL got no RDMA although its node has RDMA devices (native/nccl_ckpt/network/)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.gpu.nccl.status import NcclStatus

_LONGEST_CAUSE = 600


def findings(statuses: Sequence[NcclStatus]) -> Iterator[Finding]:
    """Yield a warning for each cause that the ranks report. The ranks of a node mostly have the same."""
    # In reverse, so that each cause is left with the first rank that reports it.
    pids = {status.get("why_no_rdma", "")[:_LONGEST_CAUSE]: status["pid"] for status in reversed(statuses)}
    for cause, pid in pids.items():
        if cause:
            yield Finding(
                "rdma-tcp",
                Severity.WARNING,
                "NCCL RUNS ON TCP (or on a plugin that it finds), many times slower between nodes than RDMA",
                f"pid {pid}: {cause}",
                "remove the named cause and start the job again; to accept TCP, start the job with "
                "`NCCL_NET=Socket`",
            )
