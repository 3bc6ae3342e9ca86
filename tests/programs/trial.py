"""A real program as a job on lab nodes."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from cw_snapshot.lab import agents, namespaces
from cw_snapshot.lab.labs import Lab
from cw_snapshot.snapshot.kernel import procfs, tree
from tests.programs.catalog import Program
from tests.support.engine import Engine, alive, eventually

INSTALLED = Path(__file__).parents[2] / ".venv" / "programs"
JOBS = Path(__file__).parent / "jobs"
_SHM = Path("/dev/shm")
_SECONDS = 180
"""The first run compiles Go's standard library and the bytecode of torch."""
_ENVIRONMENT = {
    "PATH": f"{INSTALLED}/bin:/usr/bin:/bin",
    "LANG": "C.UTF-8",
    "OMP_NUM_THREADS": "1",
    "GOCACHE": f"{INSTALLED}/go-cache",
    "GOTOOLCHAIN": "local",
    "CGO_ENABLED": "0",
    "AWS_EC2_METADATA_DISABLED": "true",
    "DO_NOT_TRACK": "true",
    "RAY_AUTH_TOKEN": "the-same-on-both-nodes",
    "RAY_USAGE_STATS_ENABLED": "0",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "WANDB_ERROR_REPORTING": "false",
    "WANDB_MODE": "offline",
}
_KEPT = ("NODE_RANK", "MASTER_ADDR", "MASTER_PORT", "GLOO_SOCKET_IFNAME", "LD_PRELOAD", "CWSNAP_HIDE_GAP")
_ONLY_OURS = f"""exec env -i {" ".join(f'{name}="${name}"' for name in _KEPT)} "$@\""""
"""A shell script that drops the environment of the test, but not what `run` has added."""


def version_of(program: Program) -> str:
    assert (INSTALLED / "stamp").exists(), "the programs are not installed: run scripts/programs"
    command = shlex.split(program.version)
    printed = subprocess.check_output(command, env=_ENVIRONMENT, stderr=subprocess.STDOUT, text=True)
    return re.findall(r"\d+(?:\.\d+)+[a-z]?", printed)[0]


def _born(path: Path) -> int:
    """When a file was created, in seconds of the epoch; 0 if it is gone. os.stat does not tell."""
    return int(subprocess.run(["stat", "-c", "%W", path], capture_output=True, check=False).stdout or 0)


class Trial:
    """One run of a program. It has its nodes to itself; jobs/steps.py says what it prints."""

    def __init__(self, engine: Engine, lab: Lab, name: str, nodes: list[str]) -> None:
        self.engine, self.lab, self.name, self.nodes = engine, lab, name, nodes
        self.folder = engine.folder / name
        # Temporary folders of its own: the only way to tell its closed files from other people's.
        self.temporary = Path(f"/tmp/{engine.folder.name[-8:]}-{name}")  # Ray's socket paths must fit
        self.joblib = _SHM / self.temporary.name
        self._local: set[Path] = set()
        self.folder.mkdir()
        for folder in (self.temporary, self.joblib):
            folder.mkdir()
            folder.chmod(0o1777)

    def start(self, program: Program, store: str) -> None:
        own = {"HOME": self.folder, "TMPDIR": self.temporary, "TMUX_TMPDIR": self.temporary}
        own |= {"JOBLIB_TEMP_FOLDER": self.joblib, "STORE": store}
        if program.nodes > 1:
            self._separate_temporary_folders()
        variables = [f"{name}={value}" for name, value in (_ENVIRONMENT | own).items()]
        script, argument = program.job.split()
        options = ["--nodes", ",".join(self.nodes), *program.run]
        if program.user:
            shutil.chown(self.folder, program.user)
            options += ["--user", program.user]
        command = ["sh", "-c", _ONLY_OURS, "sh", *variables, "python", JOBS / script, argument]
        self.engine.job(self.name, command, *options, cwd=self.folder)

    def _separate_temporary_folders(self) -> None:
        """Give each node its own TMPDIR under the one path. Ray's nodes would read each other's logs."""
        for node in self.lab.plan.members:
            own = self.folder.with_name(f"{self.name}-{node.name}")
            own.mkdir(0o1777)
            enter = ["nsenter", "--mount", "--target", str(agents.agent_pid(self.lab.folder, node))]
            subprocess.run([*enter, "mount", "--bind", own, self.temporary], check=True)

    def log(self) -> str:
        logs = sorted(self.lab.folder.glob(f"nodes/*/trees/*/jobs/{self.name}/*/output.log"))
        # The tests give a job ever later nodes, so this is the order of time.
        return "".join(path.read_text(errors="replace") for path in logs)

    def results(self) -> list[tuple[int, str]]:
        return [(int(step), result) for step, result in re.findall(r"step (\d+) (\S+)\n", self.log())]

    def wait_steps(self, more: int) -> None:
        goal, inits = len(self.results()) + more, self._inits()

        def reached() -> bool:
            assert any(map(alive, inits)), "the job has ended"
            if made := len(self.results()):
                for init in inits:
                    self._note_local_files(init)
            time.sleep(0.3)  # looking costs more than most of the jobs do
            return made >= goal

        eventually(f"{more} more steps", reached, _SECONDS)

    def end_after(self, step: int) -> None:
        (self.folder / "last.new").write_text(str(step))
        (self.folder / "last.new").rename(self.folder / "last")

    def wait_end(self) -> None:
        inits = self._inits()
        eventually("the job ends", lambda: not any(map(alive, inits)), _SECONDS)

    def wait_success(self) -> None:
        self.wait_end()
        self.engine.ok("wait", self.name)
        assert "done" in self.log().splitlines()

    def kill(self) -> None:
        for pid in self._inits():
            self._note_local_files(pid)
            os.kill(pid, signal.SIGKILL)

    def remove_local_files(self) -> None:
        """Lab nodes share all files: take away those that another machine would not have."""
        for path in sorted({*self._local, *self.temporary.iterdir(), *self.joblib.iterdir()}):
            if _born(path) >= _born(self.temporary) > 0:  # what is older than the job is not its own
                (shutil.rmtree if path.is_dir() else Path.unlink)(path)
                print("removed", path)
        self._local.clear()
        assert not os.listdir(self.temporary)

    def clean_up(self) -> None:
        print(f"== {self.name} on {self.nodes}", *self.log().splitlines()[-40:], sep="\n")
        self.kill()
        self.wait_end()

    def remove(self) -> None:
        self.remove_local_files()
        self.temporary.rmdir()
        self.joblib.rmdir()

    def _inits(self) -> list[int]:
        names = [node.namespace for node in self.lab.plan.members if node.name in self.nodes]
        return [pid for pid, comm in namespaces.processes(names).items() if comm == "cw-init"]

    def _note_local_files(self, init: int) -> None:
        """Remember the files in /tmp, /dev/shm and /run that the job has open or mapped."""
        used = []
        with suppress(procfs.ProcessGoneError, tree.TreeGoneError):
            for member in tree.find(init).members:
                with suppress(OSError):
                    for kind in ("map_files", "fd"):
                        for link in os.scandir(f"/proc/{member.pid}/{kind}"):
                            target = os.readlink(link)
                            if target.startswith(("/tmp/", "/dev/shm/", "/run/")) and link.is_file():
                                used.append((Path(target), link.stat().st_ino))
        not_its_own = (self.lab.folder, INSTALLED.parents[1])
        for path, inode in used:
            if path.parent == _SHM:  # by inode: /proc shows a named semaphore under a deleted name
                self._local |= {Path(entry) for entry in os.scandir(_SHM) if entry.inode() == inode}
            elif not any(map(path.is_relative_to, not_its_own)):
                self._local.add(path)
