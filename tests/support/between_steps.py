"""What the tests and the benchmark of `--between-steps` share."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support import fake_gpu
from tests.support.build import JOBS
from tests.support.engine import Engine
from tests.support.lab.cluster import by_step

JOB = JOBS / "uneven_steps.py"
PERIOD = 5
"""As in that job."""
KERNELS = Path(__file__).parents[1] / "stacks" / "kernels"


def with_kernels(variables: Mapping[str, str]) -> dict[str, str]:
    """Add torch's CPU kernels to the variables with which Python finds torch's CUDA build."""
    return {**variables, "PYTHONPATH": f"{variables['PYTHONPATH']}:{KERNELS}"}


def python_with(variables: Mapping[str, str]) -> list[str]:
    """Return the words that start Python with variables that only the job may see. Unlike `env`, they keep
    the PYTHONPATH that has the hooks.
    """
    others = [f"{name}={value}" for name, value in variables.items() if name != "PYTHONPATH"]
    script = f'PYTHONPATH=${{PYTHONPATH:+$PYTHONPATH:}}{variables["PYTHONPATH"]} exec "$@"'
    return ["env", *others, "sh", "-c", script, "sh", sys.executable]


@contextmanager
def one_gpu(engine: Engine, cuda_torch: Mapping[str, str]) -> Iterator[list[str]]:
    """Give an engine's machine a stand-in for a GPU, and yield the words that start a Python on it."""
    smi = engine.folder / "nvidia-smi"
    smi.write_text(f"#!/bin/sh\necho {fake_gpu.GPU}, Fake 1, 1024, 0, 1024, Disabled\n")
    smi.chmod(0o755)
    engine.environment |= {
        "CW_SNAPSHOT_LIBCUDA": str(fake_gpu.build(engine.folder)["driver"]),
        "PATH": f"{engine.folder}:{os.environ['PATH']}",
    }
    with fake_gpu.device(Path(f"/dev/nvidia-cw-steps-{os.getpid()}")) as device:
        try:
            yield python_with({**with_kernels(cuda_torch), "FAKE_CUDA_DEVICE": str(device)})
        finally:
            engine.clean_up()


def cuts(report: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the code and evidence of each finding that says where a take or migration has cut a tree."""
    return [(one["code"], one["evidence"]) for one in report["findings"] if one["code"].startswith("cut-")]


def assert_undisturbed(out: Path) -> None:
    for losses in by_step(out).values():
        assert len(set(losses.values())) == PERIOD
        assert all(loss == losses[str((int(step) - 1) % PERIOD + 1)] for step, loss in losses.items())
