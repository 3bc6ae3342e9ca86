"""job.c under the real command, on one machine or on the nodes of a lab.

It runs on the real NCCL (`real_nccl`) unless a test asks for the stand-in, or this machine has no other.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.protocol.barrier import NCCL_TAKE
from cw_snapshot.snapshot import native
from cw_snapshot.snapshot.kernel import procfs
from tests.support import fake_gpu, fake_nccl, real_nccl
from tests.support.engine import Done, Engine, eventually

JOB = "nccl"
TAKE = ("take", JOB, "--gpu", "--json")
PHASES = [phase.value for phase in NCCL_TAKE]


def slow(*values: object) -> Any:
    return pytest.param(*values, marks=pytest.mark.slow)


class NcclJob:
    """Make it before a lab, whose agents inherit the fake driver."""

    def __init__(self, engine: Engine, device: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.engine, self.size = engine, 0
        self.logs = engine.state
        """The trees' logs are somewhere below."""
        self._fakes = fakes = engine.folder / "fakes"
        self.real = real_nccl.there()
        self._program = (real_nccl if self.real else fake_nccl).build(fakes)["job"]
        self.folder = engine.folder / "meeting"
        self.driver_faults = fakes / "driver-faults"
        self._monkeypatch = monkeypatch
        self.run_options = ["--gpu"]
        self._old: dict[Path, int] = {}
        variables = {
            "CW_SNAPSHOT_LIBCUDA": fake_gpu.build(fakes)["driver"],
            "FAKE_CUDA_DEVICE": device,
            "FAKE_CUDA_FAULTS": self.driver_faults,
            "FAKE_CUDA_GPUS": fakes / "gpus",
            "FAKE_NCCL_FAULTS": fakes / "nccl-faults",
            "PATH": f"{fakes}:{os.environ['PATH']}",
            **real_nccl.VARIABLES,
        }
        for name, value in variables.items():
            monkeypatch.setenv(name, str(value))
            engine.environment[name] = str(value)
        self.use_gpu(fake_gpu.GPU)

    def use_stand_in(self) -> None:
        """Our own NCCL, for a test that injects failures."""
        self.real = False
        fake_nccl.build(self._fakes)

    @property
    def faults(self) -> Path:
        assert not self.real, "call use_stand_in() before the job starts"
        return self._fakes / "nccl-faults"

    def use_gpu(self, uuid: str) -> None:
        smi = self._fakes / "nvidia-smi"
        smi.write_text(f"#!/bin/sh\necho {uuid}, Fake 1, 1024, 0, 1024, Disabled\n")
        smi.chmod(0o755)
        (self._fakes / "gpus").write_text(f"{uuid}={1 << 30}")

    def use_plugin(self, *, stays: bool = False) -> None:
        """:param stays: as with an NCCL before 2.28, which only the stand-in can be."""
        plugin = str(native.net_plugin())
        self.engine.environment |= {"NCCL_NET_PLUGIN": plugin, "NCCL_NET": "cwsnap", "FAKE_NCCL_NET": plugin}
        if stays:
            self.use_stand_in()
            self.engine.environment["FAKE_NCCL_NET_STAYS"] = "1"

    def keep_communicators(self) -> None:
        """Start the job with `--keep-communicators`, on a driver that is new enough for that. Call it before
        a lab is made: a restore asks the agents' driver too.
        """
        self.run_options.append("--keep-communicators")
        self.engine.environment["FAKE_CUDA_VERSION"] = "13030"
        self._monkeypatch.setenv("FAKE_CUDA_VERSION", "13030")

    def hurry(self, seconds: int = 10) -> None:
        """For tests that wait until a limit or a lease runs out."""
        self.engine.environment["CW_SNAPSHOT_NCCL_TIMEOUT"] = f"{seconds}s"

    def start(self, program: str, each: int = 3, nodes: str = "") -> None:
        self.folder.mkdir()
        self.size = each * len(nodes.split(","))
        if not nodes:
            self.engine.environment["NCCL_SOCKET_IFNAME"] = "lo"
        script = f'exec "$@" $((NODE_RANK * {each})) {each}'
        command = ["sh", "-c", script, "sh", self._program, program, self.folder, str(self.size)]
        self.engine.job(JOB, command, *self.run_options, *(("--nodes", nodes) if nodes else ()))
        self.trains()

    def _read(self) -> dict[Path, list[str]]:
        return {path: path.read_text().split("\n")[:-1] for path in self.logs.rglob("output.log")}

    def log(self) -> list[str]:
        """Since the last restore."""
        return [line for path, lines in self._read().items() for line in lines[self._old.get(path, 0) :]]

    def steps(self) -> list[list[int]]:
        log = self.log()
        return [fake_gpu.steps_of(log, rank) for rank in range(self.size)]

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        """Until the condition holds; no rank may fail meanwhile."""

        def holds() -> object:
            remarks = [line for line in self.log() if not line[:1].isdigit()]
            assert not any(r.startswith(("failed", "wrong")) or "misuse" in r for r in remarks), remarks
            return condition()

        eventually(what, holds, pause=0.1)

    def all_say(self, word: str) -> None:
        self.wait(word, lambda: {f"{word} {rank}" for rank in range(self.size)} <= set(self.log()))

    def trains(self) -> None:
        """All ranks go on, and none has skipped or repeated a step."""
        seen = max(map(len, self.steps()))
        self.wait("all ranks train on", lambda: min(map(len, self.steps())) > seen + 2)
        for steps in self.steps():
            assert steps == list(range(steps[0], steps[0] + len(steps)))

    def take(self, *options: str) -> Any:
        report = self.engine.ok(*TAKE, *options).json
        if "--stop" not in options:
            self.trains()
        return report

    def take_fails(self, code: int, *words: str) -> Done:
        done = self.engine.run(*TAKE)
        assert done.code == code and all(word in done.out for word in words), done.out + done.err
        return done

    def processes(self) -> list[int]:
        """By pid; found by the path of this test's own copy of the program."""
        found = []
        for link in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                found += [int(link.name)] * ((link / "exe").readlink() == self._program)
        return sorted(found)

    def rank(self, number: int) -> int:
        """The pid of a rank of the running job."""
        [pid] = [pid for pid in self.processes() if procfs.read_stat(pid).comm == f"rank-{number}"]
        return pid

    def is_gone(self) -> None:
        eventually("the job is gone", lambda: not self.processes(), pause=0.1)
        eventually("its last lines are in the log", lambda: not self._log_is_open(), pause=0.1)

    def _log_is_open(self) -> bool:
        """Whether a cw-init still copies the job's output, as it does after the ranks have ended."""
        for link in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                output = (link / "fd/1").readlink()
                if output.name == "output.log" and output.is_relative_to(self.logs):
                    return True
        return False

    def restore(self, *options: str) -> list[int]:
        """Replace what is left of the job by its last snapshot. Returns each rank's first step."""
        if self.processes():
            self.engine.run("stop", JOB, "--kill-after", "0s")
        self.is_gone()
        assert not [line for line in self.log() if line.startswith("wrong")]
        self._old = {path: len(lines) for path, lines in self._read().items()}
        self.engine.restore(f"latest:{JOB}", *options)
        self.trains()
        first = [steps[0] for steps in self.steps()]
        assert min(first) > 1 and max(first) - min(first) <= 1  # one may not have printed its step yet
        return first

    def ends_well(self) -> None:
        (self.folder / "end").touch()
        self.all_say("ended")
        self.is_gone()


@contextmanager
def nccl_job(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> Iterator[NcclJob]:
    with fake_gpu.device(Path(f"/dev/nvidia-cw-nccl-{os.getpid()}")) as device:
        yield NcclJob(engine, device, monkeypatch)
