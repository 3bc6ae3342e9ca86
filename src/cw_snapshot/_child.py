"""The child process of a call of the Python API (`_calls.py`): it runs one command, and writes the result or
the error to stdout as a pickle.
"""

from __future__ import annotations

import gc
import os
import pickle
import signal

from cw_snapshot._system.build import CALLER_VERSION, this_build
from cw_snapshot.errors.versions import UNSTATED_VERSION, VersionDiffersError


def _refusal(imported: str, installed: str) -> VersionDiffersError:
    node = os.uname().nodename
    error = VersionDiffersError(versions={node: installed}, ours=imported)
    error.message = f"This program has imported cw-snapshot {imported}, but {node} has {installed} now."
    error.fix = "start the program again. Jobs keep running meanwhile."
    return error


def main() -> int:
    # Ignored and blocked signals survive exec, and the caller's must not keep `abort` from working.
    for number in (signal.SIGCHLD, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    gc.disable()  # as in cli/entry.py
    # The caller could misread a result of another version, after the command has done its work.
    imported = os.environ.pop(CALLER_VERSION, UNSTATED_VERSION)
    if imported != this_build().version:
        error = _refusal(imported, this_build().version)
        os.write(1, pickle.dumps(error))
        return error.exit_code
    from cw_snapshot.cli.main import run
    from cw_snapshot.coordinator.host.resource_limits import forbid_core_dumps

    forbid_core_dumps()
    # Only the pickle may reach the caller's stdout file, so what the command prints goes to /dev/null.
    with os.fdopen(os.dup(1), "wb") as answer:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        return run(lambda result: pickle.dump(result, answer))


if __name__ == "__main__":
    raise SystemExit(main())
