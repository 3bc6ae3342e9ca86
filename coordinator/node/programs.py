"""Starts an agent's saver, restorer and prefetchers as forks of its spawner (`spawner.py`).

A job waits for these programs, and their imports take longer than the save of a small job. A fork behaves as
`python -I -m MODULE ARGUMENTS` does, but `ps` shows it as `cw-` and the module's last name.
"""

from __future__ import annotations

import json
import os
import runpy
import signal
import socket
import sys
from collections.abc import Iterable
from typing import NamedTuple

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.spawner import WorkerLauncher, rename_process
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire.frames import FramedSocket

_IMPORTED_LATE = (
    "cw_snapshot.coordinator.cluster.caches.replication",
    "cw_snapshot.coordinator.cluster.caches.saves",
    "cw_snapshot.coordinator.host.redaction",
    "cw_snapshot.coordinator.records.jobs.storage.shared",
    "cw_snapshot.coordinator.records.store.etcd.store",
    "cw_snapshot.coordinator.recovery.resume.cached",
    "_strptime",
    "encodings.idna",
    "numpy.ma",
)
"""What saves and restores import only on their way."""
_launchers: list[WorkerLauncher] = []


class ProgramOrder(NamedTuple):
    """The first and only message to a fork that is to be no worker. Unlike a caller, it is a JSON list."""

    module: str
    arguments: list[str]
    environment: dict[str, str]


def start_with(launcher: WorkerLauncher) -> None:
    """Name this agent's launcher. Call it before the other functions."""
    _launchers[:] = [launcher]


def keep_imported(modules: Iterable[str]) -> None:
    """Have these modules ready for later programs. Importing them must start no thread."""
    for launcher in _launchers:
        launcher.import_ahead([*modules, *_IMPORTED_LATE])


def run_program(module: str, arguments: Iterable[object], settings: Settings) -> None:
    """Run a module with these settings, and wait for its end. It outlives this agent.

    :raises OSError: no process can be started.
    """
    environment = {**os.environ, **settings.to_environment()}
    order = ProgramOrder(module=module, arguments=list(map(str, arguments)), environment=environment)
    agent_end, program_end = socket.socketpair()
    with agent_end:
        with program_end:
            program = _launchers[0].start(program_end, [module])
        FramedSocket(agent_end).send(wire.ToNode(reply=json.dumps(order)))
    program.wait()


def become(order: ProgramOrder) -> None:
    """Turn a new fork into that program."""
    module = order.module
    rename_process(f"cw-{module.rpartition('.')[2]}")
    os.environ.update(order.environment)
    # The spawner ignores these signals.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    sys.argv[1:] = order.arguments
    sys.modules.pop(module, None)  # or runpy would warn that it runs twice
    runpy.run_module(module, run_name="__main__", alter_sys=True)
