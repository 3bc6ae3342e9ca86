"""Preflight check for runtimes whose watchdog reads the wall clock, and ends a job that is restored late."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import NamedTuple

from cw_snapshot.snapshot import wall_clock
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo


class _Runtime(NamedTuple):
    name: str
    library: str
    """The value of --hide-gap."""
    sign: re.Pattern[str]
    """Matches the name of a thread or an open file that such a process has too."""
    limit: str
    setting: str


_RUNTIMES = (
    # JAX in a single process has no heartbeats, and so none of gRPC's threads.
    _Runtime("JAX", "jaxlib", re.compile(r"^(grpc_|event_engine)"), "100 s", "heartbeat_timeout_seconds"),
    _Runtime("Spark", "jvm", re.compile(r"/spark-core[^/]*\.jar$"), "120 s", "spark.network.timeout"),
)


def findings(facts: Sequence[ProcessInfo]) -> Iterator[Finding]:
    """Yield a warning for each process of such a runtime that was started without `--hide-gap` for it."""
    for process in facts:
        mapped = {mapping.name for mapping in process.mappings}
        for runtime in _RUNTIMES:
            libraries = [path for path in mapped if runtime.library in path]
            libraries = [path for path in libraries if wall_clock.is_named(path, [runtime.library])]
            if not libraries:
                continue
            if not any(runtime.sign.search(name) for name in chain(process.files, _threads(process))):
                continue
            has_library = any(f"/{wall_clock.LIBRARY}" in path for path in mapped)
            hidden_from = _hidden_from(process.member.pid) if has_library else []
            if not all(wall_clock.is_named(path, hidden_from) for path in libraries):
                yield _finding(runtime, process.who)


def _finding(runtime: _Runtime, who: str) -> Finding:
    return Finding(
        "wall-clock",
        Severity.WARNING,
        f"{runtime.name} reads the wall clock for its heartbeats: by default it ends the job if the restore "
        f"comes more than {runtime.limit} after the take",
        who,
        f"start the job with `--hide-gap {runtime.library}`, or raise `{runtime.setting}` above the longest "
        "time between a take and its restore",
    )


def _threads(process: ProcessInfo) -> Iterator[str]:
    with suppress(OSError):
        for name in (procfs.PROC / f"{process.member.pid}/task").glob("*/comm"):
            with suppress(OSError):  # it has just ended
                yield name.read_text(errors="replace")


def _hidden_from(pid: int) -> list[str]:
    """Return the names of the libraries that `--hide-gap` was given for a process."""
    prefix = f"{wall_clock.VARIABLE}="
    with suppress(OSError):
        for variable in (procfs.PROC / f"{pid}/environ").read_text(errors="replace").split("\0"):
            if variable.startswith(prefix):
                return variable.removeprefix(prefix).split(",")
    return []
