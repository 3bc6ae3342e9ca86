"""The console script: restarts the interpreter in isolated mode before importing any of our code.

The engine runs as root in folders and environments of other people's jobs. Isolated mode (-I)
ignores PYTHONPATH and the current folder, so that no `yaml.py` of a job runs as root. It also ignores the
user's packages, so an ordinary user who has installed ours there stays in the first interpreter.
"""

from __future__ import annotations

import gc
import os
import signal
import sys

_INTERRUPTED = 4
"""The exit status of an interrupted command. It repeats ExitCode.ABORTED, which can't be imported before the
interpreter has restarted in isolated mode.
"""


def _open_closed_streams() -> None:
    """Reopen stdin, stdout and stderr if they are closed. Otherwise the next file we open would take the
    free number and receive our output."""
    for fd in (0, 1, 2):
        try:
            os.fstat(fd)
        except OSError:
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)  # the lowest free number: fd


def _is_users_installation() -> bool:
    """Return whether an ordinary user runs a copy that isolated mode would not find (`pip install --user` or
    `--target`). An editable installation has no folder `native` beside its code, and is found.
    """
    if os.geteuid() == 0:
        return False
    import site  # late: root imports nothing more before it is isolated
    from pathlib import Path

    package = Path(__file__).parents[1]
    site_folders = {Path(folder).resolve() for folder in site.getsitepackages()}
    return (package / "native").is_dir() and package.parent.resolve() not in site_folders


def _end(status: int) -> None:
    """Exit with `status`. After an interrupt, use os._exit, so that the status is not lost.

    On a normal exit, Python kills itself with SIGINT if that signal had arrived during an exec() of source
    text, such as dataclasses do on import. It does so even if the KeyboardInterrupt was caught
    (Python/pythonrun.c, run_eval_code_obj).
    """
    if status == _INTERRUPTED:
        from contextlib import suppress  # late: slower to import than this whole file

        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):  # the reader is gone, or the stream is closed
                stream.flush()
        os._exit(status)
    gc.freeze()  # or Python searches all modules for garbage, several times, on its way out
    sys.exit(status)


def main() -> None:
    try:
        _open_closed_streams()
        if not sys.flags.isolated:
            # numpy would start one thread per CPU for linear algebra that we never do. Jobs must not inherit
            # the setting: coordinator/node/jobs/start.py checks the second variable.
            if "OPENBLAS_NUM_THREADS" not in os.environ:
                os.environ |= {"OPENBLAS_NUM_THREADS": "1", "CW_SNAPSHOT_OWN_OPENBLAS": "1"}
            # Defer interrupts until a command starts (cli/base/command.py). Interpreter startup and some
            # imports would turn them into other errors.
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
            if not _is_users_installation():
                os.execv(sys.executable, [sys.executable, "-I", "-m", "cw_snapshot.cli", *sys.argv[1:]])
        gc.disable()  # until a command starts: imports make many objects and little garbage
        from cw_snapshot.cli.main import run
        from cw_snapshot.coordinator.host.resource_limits import forbid_core_dumps

        forbid_core_dumps()
        status = run()
    except KeyboardInterrupt:  # during the imports; later the command handles it
        os.write(2, b"cw-snapshot: interrupted\n")
        status = _INTERRUPTED
    _end(status)
