"""Checks a job before libcwnccl.so destroys its NCCL communicators for a take, and verifies afterwards that
nothing of them is left.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress

from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.gpu import forks
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.network.nccl.control import NcclStatus
from cw_snapshot.snapshot.preflight.gpu import nccl_settings
from cw_snapshot.snapshot.preflight.job import socket_findings

_RESOLVED_BY_TEARDOWN = {"nccl", "cuda-ipc"}
_CONNECTIONS = "too-many-connections"
_STAYING_THREADS = ("NCCL BootstrapR", "NCCL IbAsync")
"""The names of NCCL's threads that may still run after all communicators are destroyed, without preventing a
take. One waits for ranks to join a new communicator (NCCL's bootstrap.cc). The other waits for an RDMA
device's events (transport/net_ib); our stand-in for libibverbs keeps it away from the real device.
"""
_BYPASS_FIX = (
    "a library may call NCCL without going through libcwnccl.so; docs/guides/gpu.md says how to start vLLM"
)
_LEFTOVERS = {
    "/dev/shm/nccl-": ("nccl", "NCCL's shared memory is still in use", _BYPASS_FIX),
    "/dev/shm/cuda.shm.": (
        "cuda-ipc",
        "GPU memory or events are shared outside NCCL",
        "turn off custom all-reduce and symmetric memory, and pass no CUDA tensors to other processes",
    ),
    "/dev/infiniband/": (
        "uverbs",
        "an RDMA device is still open",
        "start the job with `run --gpu` and without NCCL_IB_DISABLE=0; keep other libraries on TCP "
        "(UCX_TLS=tcp,self,sysv)",
    ),
}


def before_teardown(findings: Sequence[Finding], statuses: Sequence[NcclStatus]) -> list[Finding]:
    """Return a tree's preflight findings without those that destroying its NCCL communicators will resolve,
    and with the refusals that our NCCL wrapper, libcwnccl.so, reports.
    """
    going = {s["pid"]: _RESOLVED_BY_TEARDOWN | ({"uverbs"} if s["verbs"] else set()) for s in statuses}

    def goes(finding: Finding) -> bool:
        pid = re.match(r"pid (\d+)", finding.evidence)
        mine = going.get(int(pid[1]), ()) if pid else ()
        return finding.code in mine or (finding.code == _CONNECTIONS and bool(statuses))

    what = "the job uses a part of NCCL that can't be recreated"
    fix = (
        "run it without CUDA graphs around collectives, symmetric memory and NCCL's device API; "
        "docs/internals/nccl-library.md explains the other reasons"
    )
    refused = [
        Finding("nccl-feature", Severity.REFUSAL, what, f"pid {s['pid']} {str(name)[:100]}", fix)
        for s in statuses
        for name in s["refusals"]
    ]
    return [*refused, *nccl_settings.findings(statuses), *(one for one in findings if not goes(one))]


def check_nics(avoided: Sequence[str], unchecked: Sequence[str]) -> Iterator[Finding]:
    """Yield a warning if the NIC over which NCCL sets up its communicators does not connect all nodes, and
    one if it could not be tested on some.

    :param avoided: descriptions of the network paths that are down, so that another NIC is used.
    :param unchecked: the nodes whose agents are too old to test their paths.
    """
    if avoided:
        what = "NCCL's first NIC does not connect all nodes, so its ranks meet over another"
        yield Finding("nccl-nic", Severity.WARNING, what, "; ".join(avoided), "repair the link")
    if unchecked:
        what = "NCCL's first NIC was not tested on all nodes; a take while it is dead ends the job"
        yield Finding("nccl-nic", Severity.WARNING, what, ", ".join(unchecked), "upgrade their agents")


def after_teardown(tree: Tree) -> list[Finding]:
    """Check a tree after its NCCL communicators were destroyed for a take. Return a refusal for each NCCL
    thread, shared memory file or RDMA device that is still in use, and if too many TCP connections remain for
    criu.
    """
    facts = forks.wait_for_forked_children(tree)
    found = [f for f in socket_findings.findings(tree, facts) if f.code == _CONNECTIONS]
    for one in facts:
        who = f"pid {one.member.pid} ({one.comm})"
        for name in sorted({*one.files, *(mapping.name for mapping in one.mappings)}):
            found += [
                Finding(code, Severity.REFUSAL, what, f"{who} {name}", fix)
                for start, (code, what, fix) in _LEFTOVERS.items()
                if name.startswith(start)
            ]
        threads: list[int] = []
        with suppress(procfs.ProcessGoneError):  # such as a data loader's worker at the end of an epoch
            threads = procfs.thread_ids(one.member.pid)
        for tid in threads:
            with suppress(procfs.ProcessGoneError):
                name = procfs.read_stat(tid).comm
                if name.startswith("NCCL") and not name.startswith(_STAYING_THREADS):
                    what = "a thread of NCCL still runs"
                    fix = (
                        "start the job with NCCL_RAS_ENABLE=0" if name.startswith("NCCL RAS") else _BYPASS_FIX
                    )
                    found.append(Finding("nccl", Severity.REFUSAL, what, f"{who} {name}", fix))
    return found
