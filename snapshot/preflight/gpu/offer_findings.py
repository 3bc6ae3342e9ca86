"""Refuses the take of a fleet's job whose NCCL may run with its own settings (docs/internals/nccl-offer.md).

With those settings, a communicator that exists during a take hangs the driver, and one that is made
afterwards hangs itself. A rank that has declined our offer says so in its status. The processes here can't.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from cw_snapshot.snapshot.findings import Finding, refusal
from cw_snapshot.snapshot.gpu import forks
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo

UNDECIDED = "nccl-undecided"
_RANK_COUNTS = ("WORLD_SIZE", "OMPI_COMM_WORLD_SIZE", "SLURM_STEP_NUM_TASKS")
"""Not SLURM_NTASKS: a batch script has that even if it starts only one process."""


def findings(process: ProcessInfo, environment: Mapping[str, str], *, gpus_in_use: int) -> Iterator[Finding]:
    """Yield the refusal for a process that has loaded NCCL and was started with an offer.

    torch loads NCCL in every process, so one that works alone is not refused. With several tasks or GPUs,
    nothing shows whether a communicator will come, and so we assume it (P13).

    :param gpus_in_use: by its whole tree.
    """
    has_other_ranks = any(environment.get(name, "1") not in ("", "1") for name in _RANK_COUNTS)
    if not has_other_ranks and gpus_in_use <= 1:
        return
    if forks.has_library(process):
        what = "the job's ranks have no NCCL communicator yet, and one made after a take might hang"
        fix = "wait until the job trains. If it never uses NCCL, submit one job for each GPU"
        yield refusal(UNDECIDED, what, process.who, fix, pid=process.member.pid)
    else:
        what = "a rank lacks our library, so its NCCL runs as it would without us, and can't be taken"
        fix = "make the job's script add to LD_PRELOAD, and not replace it: LD_PRELOAD=$LD_PRELOAD:LIBRARY"
        yield refusal("nccl-no-library", what, process.who, fix, pid=process.member.pid)
