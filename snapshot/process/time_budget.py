"""Lets Megatron's budget of wall-clock time begin anew in a restored job (docs/internals/wall-clock.md).

With `--exit-duration-in-mins`, Megatron-LM saves and exits once `time.time()` is that far beyond a module's
variable (megatron/training/training.py, checkpoint_and_decide_exit). A job that its scheduler starts again
sets the variable anew. So a restore writes that later time into it, and no clock is changed.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable
from contextlib import closing, suppress

from cw_snapshot.snapshot.findings import Finding, refusal
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.python_objects import PAYLOAD, PythonObjects, interpreter_data
from cw_snapshot.snapshot.kernel.vm_io import ProcessMemory

_OPTION = re.compile(rb"\0--exit[-_]duration[-_]in[-_]mins[=\0]")
_VARIABLE = "_TRAIN_START_TIME"
_MODULES = re.compile("train|^__main__$")
"""Older releases and forks have the variable in other modules, such as megatron.training."""
_EARLIEST = 1e9
"""A smaller number is no time of the wall clock."""


def renew(pids: Iterable[int], began: float) -> list[Finding]:
    """Set the budget's beginning in the stopped processes of a tree. Return a refusal if a Python process has
    the option but none has the variable, since the job would then end early.

    :param began: in seconds since 1970.
    """
    commands = {}
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            commands[pid] = (procfs.PROC / f"{pid}/cmdline").read_bytes()
    with_option = [pid for pid, command in commands.items() if _OPTION.search(command)]
    interpreters = [pid for pid in with_option if interpreter_data(pid)]

    renewed: set[int] = set()
    for pid in sorted(interpreters, key=lambda pid: len(list(procfs.ancestors(pid)))):
        # A rank has many forked workers that load its data, and none of them ends the training.
        parent = procfs.read_stat(pid).ppid
        is_worker = parent in renewed and commands[parent] == commands[pid] and not procfs.children(pid)
        if not is_worker and _renew_in(pid, began):
            renewed.add(pid)
    if renewed or not interpreters:
        return []
    return [
        refusal(
            "time-budget",
            "the job's --exit-duration-in-mins would count the time since its first start, and end it early",
            f"no module of its Python has Megatron's variable {_VARIABLE}",
            "leave out that option, and let the job be saved at its time limit",
        )
    ]


def _renew_in(pid: int, began: float) -> bool:
    """Return whether the process has the variable."""
    with closing(ProcessMemory(pid)) as memory:
        objects = PythonObjects(memory.fd)
        values = objects.module_variables(interpreter_data(pid), _MODULES, _VARIABLE)
        times = [value for value in values if (objects.as_float(value) or 0) > _EARLIEST]
    with closing(ProcessMemory(pid, writable=True)) as memory:
        memory.write([(value + PAYLOAD, bytearray(struct.pack("d", began))) for value in times])
    return bool(times)
