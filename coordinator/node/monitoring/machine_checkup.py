"""Run `doctor`'s checks of this machine for `network audit`.

They run in a child process, because they load the libraries of GPU and RDMA drivers, which can hang or crash.
"""

from __future__ import annotations

import json
import subprocess

from cw_snapshot._system.launcher import NULL, PIPE, HelperProcess, isolated_python
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.protocol.messages.checkup import MachineChecksAnswer, MachineChecksQuestion
from cw_snapshot.errors import CwError, ExitCode

_PROGRAM = """
import json
from cw_snapshot.snapshot.preflight.machine.machine_checks import all_checks
print("\\n" + json.dumps([finding.to_json() for finding in all_checks()]))
"""
"""The answer is its last line: a driver may print too."""


class MachineChecksError(CwError):
    """The checks of the machine have not finished: {why}.

    Fix: run `cw-snapshot doctor` on the node, or allow more time with --within.
    """

    code = "machine-checks-failed"
    exit_code = ExitCode.ABORTED


def answer(_node: str, _settings: Settings, question: MachineChecksQuestion) -> MachineChecksAnswer:
    command = isolated_python("-c", _PROGRAM)
    seconds = question["seconds"]
    try:
        process = HelperProcess("machine checks", command, stdio=(NULL, PIPE, PIPE)).finish(seconds=seconds)
    except subprocess.TimeoutExpired:
        raise MachineChecksError(why=f"the checks take longer than {seconds:g} s") from None
    if process.returncode:
        last_line = process.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise MachineChecksError(why=last_line or f"status {process.returncode}")
    return {"findings": json.loads(process.stdout.splitlines()[-1])}
