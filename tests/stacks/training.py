"""A training of jobs/ under its own launcher, on lab nodes with stand-ins for GPUs."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from cw_snapshot.lab.labs import Lab
from tests.support import fake_gpu
from tests.support.engine import Engine, eventually, losses
from tests.support.lab.cluster import Cluster, by_step
from tests.support.open_files import open_files

INSTALLED = Path(__file__).parents[2] / ".venv" / "stacks"
PYTHON = INSTALLED / "bin" / "python"
JOBS = Path(__file__).parent / "jobs"
KERNELS = Path(__file__).parent / "kernels"
OFFLINE = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "HF_HUB_OFFLINE": "1"}
RANKS = 2
_START_SECONDS = 600
"""The first run compiles the bytecode of torch and of the frameworks."""


class Gpus:
    """The GPUs that nvidia-smi, NVML and the driver show on every node."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self._folder = folder
        smi = folder / "nvidia-smi"
        smi.write_text(f'#!/bin/sh\ncase "$1" in --query-gpu=*) cat {folder}/rows ;; esac\n')
        smi.chmod(0o755)
        self.environment = {
            "CW_SNAPSHOT_LIBCUDA": str(fake_gpu.build(folder)["driver"]),
            "FAKE_CUDA_GPUS": str(folder / "free"),
            "PATH": f"{folder}:{os.environ['PATH']}",
        }
        """For commands and agents."""
        self.nvml_file = folder / "nvml"
        self._first = 0
        self._show()

    def replace(self) -> None:
        """Show only GPUs that no process has had. The driver then refuses a restore onto the former ones."""
        self._first += RANKS
        self._show()

    def _show(self) -> None:
        uuids = [fake_gpu.uuid(self._first + number) for number in range(RANKS)]
        rows = (f"{uuid}, Fake 1, 1024, 0, 1024, Disabled\n" for uuid in uuids)
        (self._folder / "rows").write_text("".join(rows))
        (self._folder / "free").write_text(",".join(f"{uuid}={1 << 30}" for uuid in uuids))
        self.nvml_file.write_text(f"{self._first + 1} {RANKS}")


class Training(Cluster):
    """:param variables: with which a job finds torch's CUDA build and the stand-ins.
    :param temporary: an empty folder that plays a node's /tmp.
    """

    def __init__(
        self, engine: Engine, lab: Lab, gpus: Gpus, variables: Mapping[str, str], temporary: Path
    ) -> None:
        super().__init__(engine, lab, ())
        self._gpus = gpus
        self._temporary = temporary
        self._device = variables["FAKE_CUDA_DEVICE"]
        self._variables = {
            **variables,
            **OFFLINE,
            "PYTHONPATH": f"{variables['PYTHONPATH']}:{KERNELS}",
            "FAKE_NVML_NODE": str(gpus.nvml_file),
            "TMPDIR": str(temporary),
        }
        self._nodes = ""
        self.folder = engine.folder / "train"
        """The job's working directory and home."""

    def _run(self, name: str, words: Sequence[str | Path], *options: str) -> None:
        folder = self.engine.folder / name
        folder.mkdir()
        # `env`, because only the job may see these libraries.
        variables = [f"{name}={value}" for name, value in {**self._variables, "HOME": folder}.items()]
        command = ["env", *variables, *self.program, *words]
        self.engine.job(name, command, "--nodes", self._nodes, *options, cwd=folder)

    def start(self, nodes: str, *command: str | Path) -> None:
        assert (INSTALLED / "stamp").exists(), "wandb and DeepSpeed are not installed: run scripts/stacks"
        self._nodes = nodes
        self.program = command
        self._run("train", ("--out", self.out, "--slow-while", self.slow), "--gpu")

        def has_begun() -> bool:
            assert "cw-init" in self.jobs().values(), "the job has ended"
            return len(losses(self.out)) == RANKS

        eventually("the first step", has_begun, _START_SECONDS, pause=1)
        self.wait_steps(3)

    def gpu_holders(self) -> list[str]:
        """Return the command line of each process of the job that has the GPU's device file open."""
        found = []
        for pid in self.jobs():
            with suppress(FileNotFoundError, ProcessLookupError):
                if self._device in open_files(pid):
                    found.append(Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " "))
        return found

    def take_and_train_on(self) -> None:
        """Take the job, whose communicators are alive."""
        report = self.take("--gpu")
        print(f"paused for {report['pause_seconds']} s", flush=True)
        for times in report["node_times"].values():
            assert 0 < times["cut"] < times["down"] < times["locked"]
        for facts in report["node_facts"].values():
            # A healthy job gets no other warning.
            assert [finding for finding in facts["findings"] if finding["code"] != "gpu-untested"] == []
        self.wait_steps(3)

    def kill_and_restore(self, nodes: str, *options: str) -> None:
        """Restore the last snapshot on other GPUs, and wait for a step that the job had not reached."""
        self.kill()
        # A dying process leaves its node's namespace before it is gone.
        assert self.engine.run("wait", "train").code != 0
        reached = len(by_step(self.out)[0])
        # Lab nodes share all files, but another machine would lack these.
        for path in self._temporary.iterdir():
            (shutil.rmtree if path.is_dir() else Path.unlink)(path)
        self._gpus.replace()
        self.restore("latest:train", nodes, *options)
        while len(by_step(self.out)[0]) <= reached:
            self.wait_steps(1)

    def assert_undisturbed(self) -> list[float]:
        """End the job, and compare it with a run that has neither takes nor our libraries.

        :returns: the losses of rank 0.
        """
        found = self.finish()
        assert self.engine.run("wait", "train").code == 0
        out = self.engine.folder / "reference-out"
        self._run("reference", ("--out", out, "--steps", found[0]["final"]))
        assert self.engine.run("wait", "reference").code == 0
        assert found == by_step(out)
        assert "misuse" not in self.log()
        assert "cw-snapshot: warning" not in self.log()

        steps = [
            [line.split(",") for step, line in rank.items() if step != "final"] for rank in found.values()
        ]
        weights = [[digest for _, digest in rank] for rank in steps]
        assert len(set(weights[0])) == len(weights[0]), "the job learns nothing"
        # Each rank has data of its own, so only NCCL can keep their weights equal.
        assert weights[0] == weights[1]
        return [float.fromhex(loss) for loss, _ in steps[0]]

    def log(self) -> str:
        paths = sorted(self.lab.folder.glob("nodes/*/trees/*/jobs/*/*/output.log"))
        return "".join(f"== {path}\n{path.read_text(errors='replace')}" for path in paths)
