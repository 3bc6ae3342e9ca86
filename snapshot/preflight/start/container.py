"""Checks, when a job starts in a container, whether a take or restore would refuse what the job inherits
there: capabilities, security label and open descriptors.

The job does not exist yet. So the checks look at `start.placeholder`, the process that waits for it in the
container, such as cw-standby. The job gets that process's credentials and descriptors.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.containers import confinement, preflight_checks, stdio
from cw_snapshot.snapshot.files.descriptors import live_findings, table
from cw_snapshot.snapshot.files.special import terminals
from cw_snapshot.snapshot.findings import Finding, refusals
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access import rights
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo
from cw_snapshot.snapshot.kernel.tree import Tree, TreeProcess
from cw_snapshot.snapshot.preflight.job import socket_findings
from cw_snapshot.snapshot.preflight.machine import label_findings
from cw_snapshot.snapshot.preflight.start.facts import StartFacts

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import CredentialsJson

_FLAGS = re.compile(r"^flags:\s*([0-7]+)", re.MULTILINE)
_CLOSE = (
    "close the descriptor before cw-standby starts (`exec cw-standby ... 3>&-`), or don't pass it into the "
    "container"
)
_NO_PMI = (
    "Slurm's --mpi=pmi2 and --mpi=pmix, or MpiDefault, connect each task to slurmstepd: use "
    f"`srun --mpi=none`. Otherwise {_CLOSE}"
)
_FIXES = {row.refusal.code: _CLOSE for row in table.TABLE if row.refusal} | {"unix-outside": _NO_PMI}
"""By finding code, the advice to show when a job inherits a descriptor in its container that would get a take
refused. It replaces the take's usual advice, which assumes that the job opened the descriptor itself.
"""


def findings(start: StartFacts) -> Iterator[Finding]:
    """Yield findings about the container's capabilities, security label and inherited descriptors.

    :raises ProcessGoneError: the process that waits in the container for the job has exited.
    """
    assert start.container is not None
    if not start.trusted:
        yield from preflight_checks.findings(start.container, ())
    needed: CredentialsJson = {
        "uids": [],
        "gids": [],
        "capabilities": rights.of_process(start.placeholder).permitted,
    }
    yield from confinement.check_own_capabilities(needed, rights.of_process(os.getpid()))
    yield from label_findings.of_container(start.placeholder)
    for finding in refusals(_check_descriptors(start, start.container.init)):
        yield replace(finding, fix=_FIXES.get(finding.code, finding.fix))


def _check_descriptors(start: StartFacts, init: int) -> Iterator[Finding]:
    """Check the descriptors that the job will inherit: all that execve(2) leaves open, or for a restored job
    only stdout and stderr.
    """
    pid = start.placeholder
    descriptors = procfs.descriptors(pid)
    if start.restored:
        inherited = [descriptor for descriptor in descriptors if descriptor.fd in (1, 2)]
    else:
        inherited = [descriptor for descriptor in descriptors if _survives_exec(pid, descriptor.fd)]
    process = ProcessInfo(_member(pid), procfs.read_stat(pid).comm, {}, inherited, [], own_ipc=False)
    yield from live_findings.findings([process])
    yield from terminals.findings([process], stdio.output_terminals(start.container))
    yield from socket_findings.findings(_single_process_tree(pid), [process])
    if not start.restored:
        yield from stdio.find_streams(_single_process_tree(pid), init).findings


def _survives_exec(pid: int, fd: int) -> bool:
    flags = _FLAGS.search(procfs.fdinfo(pid, fd))
    return flags is not None and not int(flags[1], 8) & os.O_CLOEXEC


def _member(pid: int) -> TreeProcess:
    return TreeProcess(pid, procfs.ns_pid(pid))


def _single_process_tree(pid: int) -> Tree:
    member = _member(pid)
    return Tree(member, (member,))
