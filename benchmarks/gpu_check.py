"""What works of GPU snapshots on this machine, and how fast: the questions that no stand-in for the driver
answers (docs/gpu.md). `scripts/gpu_check` starts it.

Each step has a limit and a verdict; a later one is tried all the same. The JSON is written after each, for a
driver that fails can take the machine with it.
"""

from __future__ import annotations

import argparse
import json
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from benchmarks.report import machine
from cw_snapshot.cli.tables import print_table
from cw_snapshot.coordinator.records.jobs import JobState
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.gpu import inventory as gpu_inventory
from cw_snapshot.snapshot.gpu.cuda import CudaBackend
from cw_snapshot.snapshot.kernel import procfs, tree
from cw_snapshot.snapshot.native import program
from cw_snapshot.snapshot.phases import gpu_copy
from cw_snapshot.snapshot.preflight import rules as preflight
from tests.engine import Engine, eventually

TOTAL_SECONDS = 210.0
"""No step begins after that, and one that is under way ends then."""
CLEAN_SECONDS = 15.0
STEPS = 5000
"""Of the undisturbed training: more than any other gets to."""
MORE = 20
"""Steps that have to follow whatever was done to a training."""
NAP_SECONDS = 0.02
HELD_MIB, TAKEN_MIB = 16 << 10, 2 << 10
_DRIVERS_OWN = 16 << 20
"""That may be in use more or less on an idle GPU, when the driver has started anew."""
_MACHINE = "driver_version,persistence_mode,pcie.link.gen.max,pcie.link.width.max"
_PCIE_GB_S = {3: 0.985, 4: 1.969, 5: 3.938, 6: 7.563}
"""Of one lane, one way, by generation."""
_LINE = re.compile(r"(\d+) (\d+) (\S+)")
"""Of a training: rank, step, loss. Libraries print other lines."""
_JOBS = Path(__file__).parent / "jobs"


class StepFailedError(Exception):
    """The step has found something that does not work."""


class LateError(BaseException):
    """The step's time is over. No Exception, so that nothing on the way takes it for a failure of its own."""


@dataclass
class Step:
    name: str
    verdict: str = "not done"
    """`ok`, `FAILED`, or `not done` with the reason in `why`."""
    seconds: float = 0.0
    why: str = ""
    facts: dict[str, Any] = field(default_factory=dict)


def training(mib: int, nap: float) -> list[str | Path]:
    """The command of one with so much GPU memory, and so many seconds between its steps."""
    return [sys.executable, _JOBS / "gpu_train.py", str(mib), str(nap)]


def told(lines: Sequence[str]) -> list[tuple[int, str, str]]:
    """Rank, step and loss of all lines that have them, but the last: it may be half written."""
    found = [_LINE.fullmatch(line) for line in lines[:-1]]
    return [(int(match[1]), match[2], match[3]) for match in found if match]


class GpuCheck:
    """The steps, one after the other.

    :param target: where the JSON goes; None for nowhere.
    """

    def __init__(self, engine: Engine, target: Path | None, seconds: float) -> None:
        self._engine = engine
        self._target = target
        self._deadline = time.monotonic() + seconds
        self._begun = datetime.now(UTC).isoformat(timespec="seconds")
        self._right: dict[str, str] = {}
        """The loss of each step."""
        self._idle: dict[str, int] = {}
        """Bytes in use on each GPU before anything was done."""
        self.steps: list[Step] = []

    def run(self) -> bool:
        """Returns whether every step was done and went well."""
        self._do("machine", self._machine, 30)
        self._do("undisturbed training", self._undisturbed, 60)
        self._do("copies without us", self._copies, 30)
        self._do("held and brought back", lambda facts: self._held(facts, "held", 1, HELD_MIB), 75)
        self._do("two ranks held together", lambda facts: self._held(facts, "ranks", 2, TAKEN_MIB), 45)
        self._do("take", self._take, 60)
        self._do("kill and restore", self._restore, 60)
        self._deadline += CLEAN_SECONDS
        self._do("nothing is left", self._clean, CLEAN_SECONDS)
        return all(step.verdict == "ok" for step in self.steps)

    # -- how a step is done ----------------------------------------------------------------

    def _do(self, name: str, work: Callable[[dict[str, Any]], None], seconds: float) -> None:
        step = Step(name)
        self.steps.append(step)
        begun = time.monotonic()
        seconds = min(seconds, self._deadline - begun)
        if seconds <= 0:
            step.why = "no time was left"
        else:
            step.verdict = "FAILED"
            try:
                with limited(seconds):
                    work(step.facts)
                step.verdict = "ok"
            except LateError:
                step.why = f"not within {seconds:.0f} s"
            except CwError as error:
                step.why = "\n".join([error.message, *error.evidence])
            except Exception as error:  # whatever it is, the others may work
                step.why = f"{type(error).__name__}: {error}"
        step.seconds = round(time.monotonic() - begun, 2)
        print(f"{step.verdict:8} {step.name}  {step.seconds} s", file=sys.stderr, flush=True)
        self._write()

    def _write(self) -> None:
        if self._target is None:
            return
        steps = [asdict(step) for step in self.steps]
        document = {"check": "gpu", "begun": self._begun, "steps": steps}
        self._target.write_text(json.dumps(document, indent=1) + "\n")

    @contextmanager
    def _training(self, job: str, ranks: int, mib: int, nap: float) -> Iterator[None]:
        self._engine.job(job, training(mib, nap), "--gpu", "--nproc-per-node", str(ranks))
        try:
            yield
        finally:
            self._engine.stop(job)

    def _goes_on(self, job: str, ranks: int = 1) -> None:
        """More steps come of every rank, and every loss that was ever printed is right."""
        seen = len(self._engine.log(job))

        def more() -> bool:
            new = [rank for rank, _, _ in told(self._engine.log(job)[seen:])]
            return all(new.count(rank) > MORE for rank in range(ranks)) or self._ended(job)

        eventually(f"{MORE} more steps of every rank", more)
        lines = self._engine.log(job)
        if self._ended(job):
            raise StepFailedError("the training has ended: " + "\n".join(lines[-20:]))
        if wrong := [line for line in told(lines) if line[2] != self._right.get(line[1])]:
            raise StepFailedError(f"{len(wrong)} losses differ from the undisturbed training's: {wrong[:3]}")

    def _ended(self, job: str) -> bool:
        return self._engine.store.find(job).state is not JobState.RUNNING

    # -- the steps ---------------------------------------------------------------------------

    def _machine(self, facts: dict[str, Any]) -> None:
        command = ["nvidia-smi", f"--query-gpu={_MACHINE}", "--format=csv,noheader,nounits"]
        told = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()[0]
        facts |= dict(zip(_MACHINE.split(","), map(str.strip, told.split(",")), strict=True))
        with suppress(ValueError, KeyError):
            lane = _PCIE_GB_S[int(facts["pcie.link.gen.max"])]
            facts["pcie_gb_s"] = round(lane * int(facts["pcie.link.width.max"]), 1)
        gpus = gpu_inventory.read()
        facts["gpus"] = [asdict(gpu) for gpu in gpus]
        self._idle = {gpu.uuid: gpu.used for gpu in gpus}
        driver = subprocess.run([program("cw-gpu"), "driver"], capture_output=True, text=True, check=False)
        facts["cw-gpu"] = driver.stdout.strip()
        findings = self._engine.run("doctor", "--json").json["findings"]
        facts["doctor"] = [finding for finding in findings if finding["severity"] != "ok"]
        if failed := [f["what"] for f in findings if f["severity"] == "refusal"]:
            raise StepFailedError("; ".join(failed))
        facts["machine"] = machine()

    def _undisturbed(self, facts: dict[str, Any]) -> None:
        """What the others are compared with."""
        begun = time.monotonic()

        def enough() -> bool:
            return len(told(self._engine.log("undisturbed"))) >= STEPS or self._ended("undisturbed")

        with self._training("undisturbed", 1, TAKEN_MIB, 0):
            eventually(f"{STEPS} steps", enough)
            lines = self._engine.log("undisturbed")
        self._right = {step: loss for _, step, loss in told(lines)}
        if len(self._right) < STEPS or any(loss.startswith("wrong") for loss in self._right.values()):
            raise StepFailedError("the training fails by itself: " + "\n".join(lines[-20:]))
        facts["steps_per_second"] = round(len(self._right) / (time.monotonic() - begun))

    def _copies(self, facts: dict[str, Any]) -> None:
        command = [sys.executable, _JOBS / "gpu_copy.py"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise StepFailedError(done.stderr[-2000:])
        facts |= json.loads(done.stdout)

    def _held(self, facts: dict[str, Any], job: str, ranks: int, mib: int) -> None:
        """The driver's calls alone, without criu."""
        with self._training(job, ranks, mib, NAP_SECONDS):
            self._goes_on(job, ranks)
            pids = CudaBackend.find(preflight.gather(tree.find(self._engine.root(job))))
            facts["before"] = seen_of(pids)
            gpu = CudaBackend(pids, self._engine.folder / "cw-gpu.log")
            try:
                limit = gpu_copy(ranks * mib << 20)
                for name, step in (("prepared", gpu.prepare), ("locked", gpu.lock), ("held", gpu.checkpoint)):
                    step(limit)
                    facts[name] = {"state": list(gpu.state().values()), **seen_of(pids)}
                gpu.unlock(limit)
            finally:
                gpu.end(done=False)
            facts["back"] = {"state": list(gpu.state().values()), **seen_of(pids)}
            facts["seconds"] = {call: round(value, 3) for call, value in gpu.seconds.items()}
            self._goes_on(job, ranks)
        copied = facts["before"]["gpu_bytes"] - facts["held"]["gpu_bytes"]
        for name, call in (("to_host_gb_s", "checkpoint"), ("to_gpu_gb_s", "restore")):
            facts[name] = round(copied / 1e9 / max(gpu.seconds[call], 1e-6), 2)
        if facts["held"]["devices"]:
            raise StepFailedError(f"held processes still have devices: {facts['held']['devices']}")
        if copied <= 0:
            raise StepFailedError("no GPU memory became free while the processes were held")

    def _take(self, facts: dict[str, Any]) -> None:
        self._engine.job("taken", training(TAKEN_MIB, NAP_SECONDS), "--gpu", "--nproc-per-node", "1")
        self._goes_on("taken")
        planned = self._engine.run("take", "taken", "--gpu", "--plan", "--json").json["findings"]
        refusals = [finding["what"] for finding in planned if finding["severity"] == "refusal"]
        # Preflight knows no real GPU: whether it is right is a part of the question.
        # However long criu's part is, the answer is whether it works.
        words = ["take", "taken", "--gpu", "--json", "--max-pause", "60s", *(["--force"] if refusals else [])]
        report = self._engine.ok(*words).json
        facts |= {name: report[name] for name in ("pause_seconds", "pause_parts_seconds", "findings")}
        self._goes_on("taken")
        if refusals:
            raise StepFailedError(f"it worked, but preflight refuses it: {'; '.join(refusals)}")

    def _restore(self, facts: dict[str, Any]) -> None:
        self._engine.stop("taken")
        seen = len(self._engine.log("taken"))
        begun = time.monotonic()
        self._engine.restore("latest:taken")
        facts["seconds"] = round(time.monotonic() - begun, 2)
        self._goes_on("taken")
        facts["first_step"] = first = told(self._engine.log("taken")[seen:])[0][1]
        if first == "1":
            raise StepFailedError("the training has begun anew")

    def _clean(self, facts: dict[str, Any]) -> None:
        self._engine.clean_up()
        eventually("no process or folder is left", lambda: not self._engine.leftovers())

        def more() -> dict[str, int]:
            """Bytes that are in use and were not."""
            now = {gpu.uuid: gpu.used - self._idle.get(gpu.uuid, 0) for gpu in gpu_inventory.read()}
            return {uuid: used for uuid, used in now.items() if used > _DRIVERS_OWN}

        eventually("GPU memory is as free as before", lambda: not more())


def seen_of(pids: Sequence[int]) -> dict[str, Any]:
    """Memory and devices of processes, in bytes; and how much of it a fork would not copy, or would wipe."""
    devices: dict[str, int] = {}
    unforked: dict[str, int] = {}
    resident: dict[str, int] = {}
    for pid in pids:
        status = procfs.status(pid)
        for name in ("RssAnon", "RssFile", "RssShmem"):
            resident[name] = resident.get(name, 0) + procfs.status_bytes(status, name)
        names = [d.target for d in procfs.descriptors(pid)] + [m.name for m in procfs.mappings(pid)]
        for name in names:
            if name.startswith("/dev/nvidia"):
                devices[name] = devices.get(name, 0) + 1
        for (start, end), flags in procfs.vm_flags(pid).items():
            for flag in {"dc", "wf"} & set(flags.split()):
                unforked[flag] = unforked.get(flag, 0) + end - start
    used = sum(gpu.used for gpu in gpu_inventory.read())
    return {"gpu_bytes": used, "resident": resident, "devices": devices, "not_forked": unforked}


@contextmanager
def limited(seconds: float) -> Iterator[None]:
    """:raises LateError: in whatever is done after so long, and again when that takes its time to end."""

    def late(*_: object) -> None:
        raise LateError

    before = signal.signal(signal.SIGALRM, late)
    signal.setitimer(signal.ITIMER_REAL, seconds, 10)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write all that was found there")
    parser.add_argument("--spent", type=float, default=0.0, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    target, left = arguments.json, TOTAL_SECONDS - CLEAN_SECONDS - arguments.spent
    with tempfile.TemporaryDirectory(prefix="cw-gpu-check-") as folder:
        engine = Engine(Path(folder))
        try:
            check = GpuCheck(engine, target, left)
            good = check.run()
        finally:
            engine.clean_up()
    print_table(
        ("STEP", "VERDICT", "SECONDS", "WHY"),
        [(s.name, s.verdict, f"{s.seconds:g}", s.why[:300]) for s in check.steps],
    )
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
