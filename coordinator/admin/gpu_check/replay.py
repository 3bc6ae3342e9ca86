"""Runs the same-step hook's own trial: a rank of a DDP training dies, and the replay must be exact."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

from cw_snapshot._system.native_folder import installed_native_folder
from cw_snapshot.coordinator.admin.gpu_check.questions import Facts
from cw_snapshot.coordinator.admin.gpu_check.verdicts import StepFailedError
from cw_snapshot.snapshot.gpu import inventory as gpu_inventory

_TRIAL = installed_native_folder() / "same-step-trial/trial.py"
"""The build installs it there, from tests/same_step."""


def _gpu_bytes() -> int:
    return sum(gpu.used for gpu in gpu_inventory.read())


def _offer_hook(folder: Path) -> dict[str, str]:
    """Return an environment in which any Python can import the hook, and nothing else of ours."""
    hook = find_spec("cw_snapshot.same_step")
    assert hook and hook.origin
    (folder / "cw_snapshot").mkdir()
    (folder / "cw_snapshot/same_step").symlink_to(Path(hook.origin).parent)
    path = os.pathsep.join(filter(None, (str(folder), os.environ.get("PYTHONPATH"))))
    return {**os.environ, "PYTHONPATH": path}


def run(python: str, device: str, evidence: Path, facts: Facts) -> None:
    """:param device: `cpu` or `cuda`."""
    log, idle = evidence / f"same-step-{device}.log", _gpu_bytes()
    facts["gpu_bytes"] = 0
    with TemporaryDirectory(dir=evidence.parent) as name, log.open("w") as errors:
        command = [python, "-B", str(_TRIAL), name, "forward", *(["cuda"] if device == "cuda" else [])]
        environment, printed = _offer_hook(Path(name)), Path(name, "printed")
        with (
            printed.open("w") as out,
            subprocess.Popen(command, env=environment, stdout=out, stderr=errors, process_group=0) as trial,
        ):
            try:
                while trial.poll() is None:
                    if device == "cuda":
                        facts["gpu_bytes"] = max(facts["gpu_bytes"], _gpu_bytes() - idle)
                    time.sleep(0.2)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(trial.pid, signal.SIGKILL)
        lines = printed.read_text(errors="replace").splitlines()
    # NCCL prints there too.
    outcome = {} if trial.returncode else json.loads([line for line in lines if line.startswith("{")][-1])
    if outcome.get("statuses") != [0, 0]:
        logged = log.read_text(errors="replace")[-1000:]
        raise StepFailedError(outcome.get("rollback") or f"the trial failed: {logged}")
    if outcome["losses"] != outcome["undisturbed"]:
        raise StepFailedError("the losses or weights differ from those of an uninterrupted run")
    facts["skipped_steps"] = list(map(len, outcome["skipped"]))
    if not all(facts["skipped_steps"]):
        raise StepFailedError("the replay skipped no step")
    if device == "cuda" and not facts["gpu_bytes"]:
        raise StepFailedError("the training used no GPU")
