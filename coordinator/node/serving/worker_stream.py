"""Passes the messages of one operation between the coordinator's gRPC call and the worker's socket."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import grpc

from cw_snapshot._system.launcher import HelperProcess
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.spawner import ForkedWorker
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire.frames import FramedSocket
from cw_snapshot.errors import CwError, ExitCode


class WorkerDiedError(CwError):
    """The process that ran the operation on this node died ({how}). Its guard process cleans up the node.

    Fix: see {log} and the guard.log beside it.
    """

    code = "worker-died"
    exit_code = ExitCode.ABORTED


class WorkerStream:
    """Sends a worker the coordinator's `messages` in a background thread, and reads the worker's answers."""

    def __init__(
        self, worker: ForkedWorker | HelperProcess, frames: FramedSocket, messages: Iterator[wire.ToNode]
    ) -> None:
        self._worker = worker
        self._frames = frames
        self.voted_no = False
        self.voted_for_commit = False
        """The worker has agreed to commit a migration."""
        self._forwarding = runtime.start_thread(_forward, messages, frames, name="forward")

    def answers(self, log: Path) -> Iterator[wire.FromNode]:
        """Yield the worker's messages until it exits, and note its votes.

        :raises WorkerDiedError: it has crashed. The error names `log`.
        """
        while True:
            message = self._frames.receive(wire.FromNode())
            if message is None:
                break
            self.voted_no |= message.HasField("vote") and not message.vote.yes
            self.voted_for_commit |= message.vote.yes and message.vote.phase == Phase.YIELD
            yield message
        self._frames.end()
        status = self._worker.wait()
        if status:
            raise WorkerDiedError(how=_exit_text(status), log=log)

    def close(self) -> None:
        """Hang up and wait for the worker, which undoes an unfinished operation."""
        self._frames.end()
        self._worker.wait()
        self._frames.close()

    def wait_for_coordinator(self) -> None:
        """Return when the coordinator has stopped sending."""
        self._forwarding.join()


def _exit_text(status: int) -> str:
    """Describe a subprocess return code."""
    return signal.Signals(-status).name if status < 0 else f"exit status {status}"


def _forward(messages: Iterator[wire.ToNode], frames: FramedSocket) -> None:
    """Relay messages from the coordinator to the worker. Return when the coordinator has stopped sending."""
    with dropping(grpc.RpcError, OSError, Exception):
        for message in messages:
            frames.send(message)
    frames.end()
    drain(messages)


def drain(messages: Iterator[wire.ToNode]) -> None:
    with dropping(grpc.RpcError):
        for _ in messages:
            pass
