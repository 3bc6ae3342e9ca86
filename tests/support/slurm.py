"""A Slurm of our own: real daemons from Debian's packages, all on this machine, in one folder.

Each node is a slurmd with a port of its own (Debian builds them with --enable-multiple-slurmd). munged has a
key and a socket of its own, so that a Slurm of the machine, and that of another test, are not touched.
"""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from cw_snapshot.lab import namespaces
from cw_snapshot.lab.topology import LabTopology
from tests.support.engine import eventually

PROGRAMS = ("munged", "slurmctld", "slurmd", "sbatch")
PACKAGES = "libslurm-dev munge slurm-client slurmctld slurmd slurm-wlm-basic-plugins"
INSTALL = f"apt-get install --no-install-recommends {PACKAGES}"

_CONFIGURATION = """\
ClusterName=test
SlurmctldHost={host}({address})
SlurmctldPort={port}
SlurmUser=root
AuthType=auth/munge
AuthInfo=socket={sockets}/munge
CredType=cred/munge
StateSaveLocation={folder}/state
SlurmdSpoolDir={sockets}/%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/slurmd-%n.log
ProctrackType=proctrack/{proctrack}
TaskPlugin=task/none
MpiDefault=none
SwitchType=switch/none
ReturnToService=2
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
SlurmctldParameters=preempt_send_user_signal
KillWait=5
SchedulerParameters=sched_min_interval=0,batch_sched_delay=0,sched_interval=1,permit_job_expansion
"""


def missing() -> list[str]:
    """Programs that are not installed."""
    return [name for name in PROGRAMS if shutil.which(name, path="/usr/sbin:/usr/bin") is None]


class Slurm:
    """A cluster with two partitions: `main`, and `urgent`, which takes nodes away from it.

    :param proctrack: how slurmd finds the processes of a job: `linuxproc`, `pgid` or `cgroup`.
    :param grace_seconds: that a job has when its node is taken away.
    :param lab: its nodes are those of the cluster; None for one node, which is this machine.
    :param spares: nodes on which `main` preempts the jobs of a third partition, `filler`.
    :param gpus: each node has one, which is /dev/null.
    :param private_tmp: each job gets a /tmp of its own. Needs `cgroup`, and a folder outside /tmp.
    :param enter: for each node of the lab, the words that run its slurmd; by default in the node's network.
    :param accounting: `sstat` and `sacct --completion` work, and output files outlast a requeue.
    """

    def __init__(
        self,
        folder: Path,
        proctrack: str = "linuxproc",
        grace_seconds: int = 0,
        lab: LabTopology | None = None,
        spares: str = "",
        gpus: bool = False,
        private_tmp: bool = False,
        enter: Mapping[str, list[str]] | None = None,
        accounting: bool = False,
    ) -> None:
        self.folder = folder
        self.own = {"SLURM_CONF": str(folder / "slurm.conf")}
        """By which Slurm's commands find this one."""
        self.environment = {**os.environ, **self.own}
        self._daemons: list[subprocess.Popen[bytes]] = []
        self._sockets = Path(tempfile.mkdtemp(prefix="cw-slurm-", dir="/var/tmp"))
        """Names of sockets have 108 bytes at most (unix(7)), and those of slurmstepd are long."""
        self._sockets.chmod(0o755)  # ordinary users submit jobs too
        self._enter: dict[str, list[str]] = {f"cw{os.getpid()}": []}
        """The nodes, each with the words that run a command there."""
        addresses, ours = ["127.0.0.1"], "127.0.0.1"
        if lab is not None:
            self._enter = {node.name: namespaces.command_prefix(node.namespace) for node in lab.members}
            addresses, ours = [node.address for node in lab.members], str(lab.host_address.ip)
        self._enter |= enter or {}
        folder.mkdir()
        (folder / "state").mkdir()
        host = socket.gethostname().partition(".")[0]
        port, *ports = _free_ports(1 + len(addresses))
        places = {"folder": folder, "sockets": self._sockets, "host": host, "address": ours, "port": port}
        lines = [_CONFIGURATION.format(**places, proctrack=proctrack)]
        if private_tmp:
            lines.append("JobContainerType=job_container/tmpfs\nPrologFlags=Contain\n")
            (folder / "job_container.conf").write_text(f"AutoBasePath=true\nBasePath={folder}/private\n")
            # What slurmd mounts then goes away with it.
            self._enter = {node: [*words, "unshare", "--mount"] for node, words in self._enter.items()}
        if accounting:
            lines.append("JobAcctGatherType=jobacct_gather/cgroup\nJobFileAppend=1\n")
            # Slurm names a cgroup after its node and job, and the nodes of all labs have the same names.
            lines.append(f"FirstJobId={(os.getpid() % 60_000 + 1) * 1000}\n")
            lines.append(f"JobCompType=jobcomp/filetxt\nJobCompLoc={folder}/completed\n")
        if gpus:
            lines.append("GresTypes=gpu\nNodeName=DEFAULT Gres=gpu:1\n")
            (folder / "gres.conf").write_text("Name=gpu File=/dev/null\n")
        lines += [
            f"NodeName={node} NodeHostname={host} NodeAddr={address} Port={port} CPUs=4 State=UNKNOWN\n"
            for node, address, port in zip(self._enter, addresses, ports, strict=True)
        ]
        everywhere = f"Nodes={','.join(self._enter)} MaxTime=INFINITE State=UP"
        lines += [
            f"PartitionName=main {everywhere} Default=YES PriorityTier=1 GraceTime={grace_seconds}\n",
            f"PartitionName=urgent {everywhere} PriorityTier=10 PreemptMode=OFF\n",
        ]
        if spares:
            lines.append(f"PartitionName=filler Nodes={spares} PriorityTier=0\n")
        (folder / "slurm.conf").write_text("".join(lines))
        if proctrack == "cgroup":
            (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\nCgroupMountpoint=/sys/fs/cgroup\n")
        with ExitStack() as undo:
            undo.callback(self.end)
            self._start()
            undo.pop_all()

    def _start(self) -> None:
        key = self.folder / "munge.key"
        key.write_bytes(os.urandom(128))
        key.chmod(0o600)
        places = [f"--{name}-file={self.folder / f'munge.{name}'}" for name in ("key", "log", "pid", "seed")]
        places.append(f"--socket={self._sockets / 'munge'}")
        # By force: other users can write to /tmp, in which the folder lies.
        self._daemon("munged", "--foreground", "--force", *places)
        eventually("munged answers", (self._sockets / "munge").exists)
        self._daemon("slurmctld", "-D", "-f", str(self.folder / "slurm.conf"))
        self._slurmds = {node: self._start_slurmd(node) for node in self._enter}
        eventually("the nodes are idle", lambda: self.node_states() == {"idle"})

    def _start_slurmd(self, node: str) -> subprocess.Popen[bytes]:
        self._daemon(
            "slurmd", "-D", "-N", node, "-f", str(self.folder / "slurm.conf"), enter=self._enter[node]
        )
        return self._daemons[-1]

    def revive(self, node: str) -> None:
        """Bring back a node whose slurmd was killed."""
        if self._slurmds[node].poll() is not None:
            self._slurmds[node] = self._start_slurmd(node)
            self.run("scontrol", "update", f"NodeName={node}", "State=RESUME")
            eventually(
                "it is back",
                lambda: self.run("sinfo", "-hn", node, "-o%t").strip() in ("idle", "mix", "alloc"),
            )

    def _daemon(self, *words: str, enter: Sequence[str] = ()) -> None:
        with (self.folder / f"{words[0]}.out").open("ab") as out:
            search = f"{os.environ.get('PATH', '')}:/usr/sbin"
            path = shutil.which(words[0], path=search)
            assert path is not None, f"{words[0]} is not installed: {INSTALL}"
            self._daemons.append(
                subprocess.Popen([*enter, path, *words[1:]], env=self.environment, stdout=out, stderr=out)
            )

    def public_configuration(self) -> Path:
        """A copy of slurm.conf that ordinary users can read."""
        return Path(shutil.copy(self.folder / "slurm.conf", self._sockets))

    def node_states(self) -> set[str]:
        done = self.run("sinfo", "-h", "-N", "-o", "%t", check=False)
        return set(done.split())

    # -- commands ------------------------------------------------------------------------------

    def run(
        self, *words: str | Path, environment: Mapping[str, str] | None = None, check: bool = True
    ) -> str:
        """A command of Slurm's; returns what it printed."""
        done = subprocess.run(
            list(map(str, words)),
            env={**self.environment, **(environment or {}), **self.own},
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert not check or done.returncode == 0, f"{words}: {done.stderr}"
        return done.stdout

    def submit(self, script: str, *options: str, environment: Mapping[str, str]) -> int:
        """Queue a batch script; returns the number of its job. Its output is in :meth:`output`."""
        path = self.folder / "script"
        path.write_text(script)
        log = self.folder / "job-%j.out"
        printed = self.run(
            "sbatch", "--parsable", "--open-mode=append", f"--output={log}", *options, path,
            environment=environment,
        )  # fmt: skip
        return int(printed.partition(";")[0])

    def output(self, job: int) -> str:
        """What a batch script has written."""
        with suppress(FileNotFoundError):
            return (self.folder / f"job-{job}.out").read_text()
        return ""

    def facts(self, job: int) -> dict[str, str]:
        """Of `scontrol show job`; empty when it is forgotten."""
        printed = self.run("scontrol", "-o", "show", "job", str(job), check=False)
        return dict(re.findall(r"(\S+?)=(\S*)", printed))

    def state(self, job: int) -> str:
        return self.facts(job).get("JobState", "")

    def wait_state(self, job: int, *states: str) -> dict[str, str]:
        """Wait until a job is in one of these states; returns its facts."""
        try:
            eventually(f"job {job} is {' or '.join(states)}", lambda: self.state(job) in states)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.facts(job)}\n{self.output(job)}") from error
        return self.facts(job)

    # -- the end ---------------------------------------------------------------------------------

    def processes(self, job: int) -> dict[int, str]:
        """All that have the job's number in their environment, by their command lines."""
        mark = f"SLURM_JOB_ID={job}".encode()
        conf = f"SLURM_CONF={self.own['SLURM_CONF']}".encode()
        found = {}
        for entry in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                words = (entry / "environ").read_bytes().split(b"\0")
                if mark in words and conf in words:
                    line = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
                    found[int(entry.name)] = line
        return found

    def end(self) -> None:
        """End every job, then the daemons."""
        if len(self._daemons) > 1 and self._daemons[1].poll() is None:
            self.run("scancel", "--user=root", "--full", "--signal=KILL", check=False)
            self.run("scancel", "--user=root", check=False)
            with suppress(AssertionError):
                eventually(
                    "all jobs have ended", lambda: not self.run("squeue", "-h", check=False).strip(), 30
                )
        for daemon in reversed(self._daemons):
            if daemon.poll() is None:
                daemon.terminate()
                try:
                    daemon.wait(20)
                except subprocess.TimeoutExpired:
                    daemon.kill()
                    daemon.wait()
        shutil.rmtree(self._sockets)
        for node in self._enter:  # slurmd leaves its groups
            for path in sorted(Path("/sys/fs/cgroup").glob(f"*/slurm_{node}/**/"), reverse=True):
                with suppress(OSError):  # another lab's job is in it
                    path.rmdir()


def _free_ports(count: int) -> Sequence[int]:
    with ExitStack() as held:
        sockets = [held.enter_context(socket.socket()) for _ in range(count)]
        for one in sockets:
            one.bind(("127.0.0.1", 0))
        return [one.getsockname()[1] for one in sockets]
