"""The steps of `gpu-check` for `--same-step` and `--mirror`. Each runs a program in the user's Python.

With `--same-step`, a hook of ours runs in each rank. After a rank's death it lets the job replay: skip the
training steps that were already finished. The mirror keeps copies, called versions, of each rank's training
state, for jobs in which no other rank has that state. See docs/guides/same-step.md.

In both steps, `evidence` is the folder that becomes the check's archive, and `facts` gets the measurements.
"""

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
from cw_snapshot.coordinator.admin.gpu_check.step_runner import PROGRAMS
from cw_snapshot.coordinator.admin.gpu_check.verdicts import StepFailedError
from cw_snapshot.snapshot.gpu import inventory as gpu_inventory

_TRIAL = installed_native_folder() / "same-step-trial/trial.py"
"""The build installs it there, from tests/same_step."""
_MOST_STATE_MIB = 1536
"""About one rank's share of the training state of a model with 70B parameters on 512 GPUs."""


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


def copy_versions(python: str, mib: int, evidence: Path, facts: Facts) -> None:
    """Check and time the mirror's copies of `mib` MiB of state from a GPU."""
    with TemporaryDirectory(dir=evidence.parent) as folder:
        command = [python, "-B", str(PROGRAMS / "gpu_mirror.py"), str(min(mib, _MOST_STATE_MIB))]
        process = subprocess.run(
            command,
            env=_offer_hook(Path(folder)),
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
        )
    if process.returncode:
        raise StepFailedError(process.stderr[-2000:])
    facts.update(json.loads(process.stdout.splitlines()[-1]))


def run(python: str, evidence: Path, facts: Facts, *, device: str, mirrored: bool) -> None:
    """Run a training of two ranks in which one dies. Check that its replay skips steps and changes no loss.

    :param device: `cpu` or `cuda`.
    :param mirrored: train with FSDP2 instead of DDP, so that only a version of the mirror has the lost state.
    """
    log = evidence / f"{'mirror' if mirrored else 'same-step'}-{device}.log"
    trial_options = ["mirror", "fsdp"] if mirrored else []
    if device == "cuda":
        trial_options.append("cuda")

    idle_bytes = _gpu_bytes()
    facts["gpu_bytes"] = 0
    with TemporaryDirectory(dir=evidence.parent) as folder, log.open("w") as errors:
        command = [python, "-B", str(_TRIAL), folder, "forward", *trial_options]
        environment = _offer_hook(Path(folder))
        output_path = Path(folder, "printed")
        with (
            output_path.open("w") as out,
            subprocess.Popen(command, env=environment, stdout=out, stderr=errors, process_group=0) as trial,
        ):
            try:
                while trial.poll() is None:
                    if device == "cuda":
                        facts["gpu_bytes"] = max(facts["gpu_bytes"], _gpu_bytes() - idle_bytes)
                    time.sleep(0.2)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(trial.pid, signal.SIGKILL)
        lines = output_path.read_text(errors="replace").splitlines()

    # The outcome is the last line of JSON. NCCL prints to stdout too.
    json_lines = [line for line in lines if line.startswith("{")]
    outcome = {} if trial.returncode else json.loads(json_lines[-1])
    if outcome.get("statuses") != [0, 0]:
        log_tail = log.read_text(errors="replace")[-1000:]
        raise StepFailedError(outcome.get("rollback") or f"the trial failed: {log_tail}")
    if outcome["losses"] != outcome["undisturbed"]:
        raise StepFailedError("the losses or weights differ from those of an uninterrupted run")
    facts["skipped_steps"] = list(map(len, outcome["skipped"]))
    if not all(facts["skipped_steps"]):
        raise StepFailedError("the replay skipped no step")
    if device == "cuda" and not facts["gpu_bytes"]:
        raise StepFailedError("the training used no GPU")
