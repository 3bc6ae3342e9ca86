"""Stopping and resuming a training on one real GPU, against its `torch.save` and a start with `torch.load`.

Stopping lasts until the state is on the disk and the job has ended. Resuming lasts from the command to the
end of the next step. Both sides write to /var/tmp, and read what the page cache still has. Each loss must
equal that of an undisturbed run. This needs root, an idle GPU, and a torch with CUDA.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.report import Report, against, arguments

_JOB = (sys.executable, str(Path(__file__).parent / "jobs/saving_transformer.py"), "1536", "12", "8")
"""343M parameters, which are 4.1 GB with AdamW's moments."""
_VARIANTS = {"default": (), "between_steps": ("--between-steps",)}
_STEPS = 5
_POLL_SECONDS = 0.005
_LONGEST_SECONDS = 60


@dataclass
class Restart:
    stop_seconds: float
    resume_seconds: float
    stored_bytes: int
    losses: list[tuple[str, str]]
    reports: list[Any] = field(default_factory=list)


def _losses(log: Path) -> list[tuple[str, str]]:
    return re.findall(r"^(\d+) (\S+)\n", log.read_text(), re.MULTILINE)


def _await_steps(log: Path, count: int) -> None:
    deadline = time.monotonic() + _LONGEST_SECONDS
    while len(_losses(log)) < count:
        if time.monotonic() > deadline or "Traceback" in log.read_text():
            sys.exit(f"the job makes no step:\n{log.read_text()[-2000:]}")
        time.sleep(_POLL_SECONDS)


@contextmanager
def _plain_job(folder: Path, steps: int) -> Iterator[subprocess.Popen[bytes]]:
    """Start the job without cw-snapshot, and yield it once its log has so many steps."""
    command = [*_JOB, str(folder / "state.pt")]
    with (folder / "log").open("a") as log, subprocess.Popen(command, stdout=log, stderr=log) as job:
        try:
            _await_steps(folder / "log", steps)
            yield job
        finally:
            job.kill()


def _by_torch(folder: Path) -> Restart:
    log = folder / "log"
    with _plain_job(folder, _STEPS) as job:
        started_at = time.monotonic()
        job.terminate()
        job.wait()
        stop_seconds = time.monotonic() - started_at
    started_at = time.monotonic()
    with _plain_job(folder, len(_losses(log)) + 1):
        resume_seconds = time.monotonic() - started_at
    return Restart(stop_seconds, resume_seconds, (folder / "state.pt").stat().st_size, _losses(log))


def _by_snapshot(folder: Path, run_options: Sequence[str]) -> Restart:
    repository = folder / "repository"
    settings = {"CW_SNAPSHOT_STATE_DIR": str(folder / "state"), "CW_SNAPSHOT_REPOSITORY": str(repository)}

    def command(subcommand: str, *words: str | Path) -> Any:
        argv = [Path(sys.executable).with_name("cw-snapshot"), *subcommand.split(), "--json", *words]
        process = subprocess.run(argv, env=os.environ | settings, cwd="/", capture_output=True, check=False)
        if process.returncode:
            sys.exit(f"{subcommand} failed: {process.stderr.decode()}")
        return json.loads(process.stdout)

    command("repo init")
    command("run", "--job-id", "train", "--gpu", *run_options, "--", *_JOB, folder / "state.pt")
    try:
        log = next(folder.rglob("output.log"))
        _await_steps(log, _STEPS)
        started_at = time.monotonic()
        reports = [command("take", "train", "--stop")]
        stop_seconds = time.monotonic() - started_at
        steps = len(_losses(log))
        started_at = time.monotonic()
        reports.append(command("restore", "latest:train"))
        _await_steps(log, steps + 1)
        resume_seconds = time.monotonic() - started_at
        _await_steps(log, steps + _STEPS)
    finally:
        command("stop", "train", "--kill-after", "0s")
    stored_bytes = sum(file.stat().st_size for file in repository.rglob("*") if file.is_file())
    return Restart(stop_seconds, resume_seconds, stored_bytes, _losses(log), reports)


@contextmanager
def _new_folder() -> Iterator[Path]:
    with TemporaryDirectory(prefix="cw-gpu-restart-", dir="/var/tmp") as name:
        yield Path(name)


def _check_losses(restarts: Sequence[Restart]) -> None:
    losses = {pair for restart in restarts for pair in restart.losses}
    with _new_folder() as folder, _plain_job(folder, max(int(step) for step, _ in losses)):
        wrong_losses = losses - set(_losses(folder / "log"))
    if wrong_losses:
        sys.exit(f"losses differ from those of an undisturbed run: {sorted(wrong_losses)[:3]}")


def main() -> int:
    options = arguments(__doc__ or "")
    report = Report("gpu_restart")
    restarts: dict[str, list[Restart]] = {way: [] for way in ("torch", *_VARIANTS)}
    for _ in range(1 if options.quick else 3):
        for way, rounds in restarts.items():
            with _new_folder() as folder:
                restart = _by_torch(folder) if way == "torch" else _by_snapshot(folder, _VARIANTS[way])
            print(f"{way}: {restart.stop_seconds:.1f} s, {restart.resume_seconds:.1f} s", file=sys.stderr)
            rounds.append(restart)
            report.samples.append({"way": way, **asdict(restart)})
    _check_losses([restart for rounds in restarts.values() for restart in rounds])

    for way in _VARIANTS:
        for figure, unit in (("stop_seconds", "s"), ("resume_seconds", "s"), ("stored_bytes", "B")):
            ours = [getattr(restart, figure) for restart in restarts[way]]
            theirs = [getattr(restart, figure) for restart in restarts["torch"]]
            report.add(against(f"{way}_{figure}", ours, theirs, unit=unit, peer="torch.save and torch.load"))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
