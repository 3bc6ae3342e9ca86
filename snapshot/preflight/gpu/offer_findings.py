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
_LAUNCHERS_SIZES = ("WORLD_SIZE", "OMPI_COMM_WORLD_SIZE")


def findings(process: ProcessInfo, environment: Mapping[str, str], *, gpus_in_use: int) -> Iterator[Finding]:
    """Yield the refusal for a process that has loaded NCCL and was started with an offer.

    torch loads NCCL in every process, so one that works alone is not refused.

    :param gpus_in_use: by its whole tree.
    """

    def is_one_of_several(*names: str) -> bool:
        return any(environment.get(name, "1") not in ("", "1") for name in names)

    if forks.has_library(process):
        # Slurm's number of tasks does not count: such tasks may never talk to each other.
        if is_one_of_several(*_LAUNCHERS_SIZES):
            what = "the job's ranks have no NCCL communicator yet, and one made after a take might hang"
            fix = "wait until the job trains. A job that never uses NCCL is taken if it has no WORLD_SIZE"
            yield refusal(UNDECIDED, what, process.who, fix, pid=process.member.pid)
    elif gpus_in_use > 1 or is_one_of_several(*_LAUNCHERS_SIZES, "SLURM_NTASKS"):
        what = "a rank lacks our library, so its NCCL runs as it would without us, and can't be taken"
        fix = "make the job's script add to LD_PRELOAD, and not replace it: LD_PRELOAD=$LD_PRELOAD:LIBRARY"
        yield refusal("nccl-no-library", what, process.who, fix, pid=process.member.pid)
