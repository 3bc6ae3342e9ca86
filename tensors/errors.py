"""The errors of checkpoints and weights."""

from __future__ import annotations

from cw_snapshot.errors import CwError, ExitCode


class TensorsDamagedError(CwError):
    """The tensors of {entry} can't be trusted: {what}.

    Fix: `cw-snapshot verify` checks what is stored. Use another checkpoint or version, or publish again from
    a new Publisher.
    """

    code = "tensors-damaged"
    exit_code = ExitCode.INTEGRITY


class TensorMismatchError(CwError):
    """The tensors don't fit {what}. Nothing was changed.

    Fix: {fix}
    """

    code = "tensor-mismatch"
    exit_code = ExitCode.REFUSED


class NoEntryError(CwError):
    """The repository has {what} under the name {name}.

    Fix: `cw-snapshot list` shows the names, and what each holds.
    """

    code = "no-entry"
    exit_code = ExitCode.NOT_FOUND


class HostMemoryError(CwError):
    """{needed_mib} MiB of host memory are needed for {purpose}, but {limit} leaves {free_mib} MiB.

    Fix: give the job more memory, or spread the tensors over more nodes.
    """

    code = "host-memory"
    exit_code = ExitCode.REFUSED
