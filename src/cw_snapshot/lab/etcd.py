"""A real etcd for a lab: its members, its roles, and killing, stopping and restarting members.

It is set up as docs/guides/etcd.md says, but for two things. Its members talk to each other without
TLS, on a loopback interface that no node can reach. And they don't sync their disk, since a lab ends at a
reboot.
"""

from __future__ import annotations

import os
import select
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.lab import namespaces

PREFIX = "/cw-snapshot"
ROOT = "root"
"""The common name of the certificate that administers etcd."""
_COORDINATOR = "cw-snapshot-coordinator"
_ROLES = (
    ("user", "add", ROOT, "--no-password"),
    ("role", "add", ROOT),
    ("user", "grant-role", ROOT, ROOT),
    ("role", "add", "cw-snapshot"),
    ("role", "grant-permission", "cw-snapshot", "--prefix", "readwrite", f"{PREFIX}/"),
    ("user", "add", _COORDINATOR, "--no-password"),
    ("user", "grant-role", _COORDINATOR, "cw-snapshot"),
    ("auth", "enable"),
)
_PATIENCE_SECONDS = 60


class EtcdMissingError(CwError):
    """A lab with etcd needs the program {program}, which is not installed.

    Fix: on Debian, run `apt install etcd-server etcd-client`. Then run `systemctl disable --now etcd`,
    because the lab starts its own etcd. On other systems, put etcd and etcdctl, 3.4.10 or newer, on the PATH.
    """

    code = "etcd-missing"
    exit_code = ExitCode.REFUSED


class EtcdNotStartedError(CwError):
    """The lab's etcd does not work: {why}

    Fix: the evidence has the last lines of its logs. Correct the cause, and repeat the command.
    """

    code = "etcd-not-started"
    exit_code = ExitCode.ABORTED


def program(name: str) -> str:
    """Return the path of `etcd` or `etcdctl`: on the PATH, or beside our Python, where the tests put it.

    :raises EtcdMissingError: there is none.
    """
    path = shutil.which(name) or shutil.which(name, path=Path(sys.executable).parent)
    if path is None:
        raise EtcdMissingError(program=name)
    return path


@dataclass(frozen=True, slots=True)
class LabEtcd:
    """An etcd cluster on this machine. A method that takes members acts on all if it gets none."""

    folder: Path
    """For each member's data, log and pid."""
    certificates: Path
    """The folder with `ca.pem`, and NAME.pem and NAME.key of each member and of `root`."""
    addresses: Mapping[str, str]
    """The IP address of each member, by name."""
    namespace: str | None = None
    """The network namespace of the members. Without one, their addresses must be loopback addresses."""
    port: int = 2379
    options: Sequence[str] = ()
    """More arguments for etcd."""
    first_peer_port: int = 23801

    @property
    def endpoints(self) -> dict[str, str]:
        """HOST:PORT of each member, by name."""
        return {member: f"{address}:{self.port}" for member, address in self.addresses.items()}

    def create(self, *, authentication: bool = True) -> None:
        """Start a new cluster, in which only the coordinator's certificate may use our keys."""
        self.folder.mkdir(mode=0o700)
        self.revive()
        if authentication:
            for words in _ROLES:
                self.control(*words)

    def state(self, member: str) -> str:
        """Return `up`, `isolated` (stopped) or `killed`."""
        pid = self.pid(member)
        if pid is not None:
            with suppress(OSError):
                return "isolated" if _process_state(pid) == "T" else "up"
        return "killed"

    def pid(self, member: str) -> int | None:
        """Return the pid of a member, or None if it has no process."""
        with suppress(OSError, ValueError):
            pid = int((self.folder / f"{member}.pid").read_text())
            words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
            if os.fsencode(self._data_option(member)) in words:  # the pid may have been reused
                return pid
        return None

    def kill(self, *members: str) -> None:
        """Kill members, and wait until they are gone. Their data stays."""
        for pid in self._pids(members):
            with suppress(ProcessLookupError), os.fdopen(os.pidfd_open(pid)) as process:
                signal.pidfd_send_signal(process.fileno(), signal.SIGKILL)
                poller = select.poll()
                poller.register(process, select.POLLIN)
                poller.poll(1000 * _PATIENCE_SECONDS)

    def pause(self, *members: str) -> None:
        """Stop members with SIGSTOP. Their connections stay open, and nothing answers on them."""
        self._signal(members, signal.SIGSTOP)
        deadline = time.monotonic() + _PATIENCE_SECONDS
        while "up" in map(self.state, members or self.addresses) and time.monotonic() < deadline:
            time.sleep(0.01)

    def revive(self, *members: str) -> None:
        """Restart or continue members. If a majority then runs, wait until each that runs answers.

        :raises EtcdNotStartedError: a member has exited, or does not answer.
        """
        self._signal(members, signal.SIGCONT)
        for member in members or self.addresses:
            if self.pid(member) is None:
                self._start(member)
        running = [member for member in self.addresses if self.state(member) == "up"]
        for member in members or self.addresses:
            if member not in running:
                raise EtcdNotStartedError(why=f"{member} has exited", evidence=self._last_lines())

        has_majority = 2 * len(running) > len(self.addresses)
        if not has_majority:  # no member can answer
            return
        deadline = time.monotonic() + _PATIENCE_SECONDS
        for member in running:
            while self._etcdctl(("get", PREFIX), [member], seconds=2).returncode:
                if self.pid(member) is None or time.monotonic() > deadline:
                    raise EtcdNotStartedError(why=f"{member} does not answer", evidence=self._last_lines())
                time.sleep(0.1)

    def control(self, *words: str, member: str | None = None) -> str:
        """Run etcdctl as etcd's root user, and return its output.

        :param member: the one to ask; by default any that is up.
        """
        members = [member] if member else [name for name in self.addresses if self.state(name) == "up"]
        process = self._etcdctl(words, members or [*self.addresses], _PATIENCE_SECONDS)
        if process.returncode:
            evidence = [*process.stderr.splitlines()[-1:], *self._last_lines()]
            raise EtcdNotStartedError(why=f"`etcdctl {' '.join(words)}` failed", evidence=evidence)
        return process.stdout

    def _etcdctl(
        self, words: Sequence[str], members: Sequence[str], seconds: int
    ) -> subprocess.CompletedProcess[str]:
        options = {
            "endpoints": ",".join(f"https://{self.endpoints[member]}" for member in members),
            "cacert": self.certificates / "ca.pem",
            "cert": self.certificates / f"{ROOT}.pem",
            "key": self.certificates / f"{ROOT}.key",
            "dial-timeout": f"{seconds}s",
            "command-timeout": f"{seconds}s",
        }
        command = [program("etcdctl"), *(f"--{name}={value}" for name, value in options.items()), *words]
        # No environment: a proxy or ETCDCTL_* variable is meant for another etcd.
        return subprocess.run(command, env={}, capture_output=True, text=True, errors="replace", check=False)

    def _start(self, member: str) -> None:
        peers = {}
        for port, (name, address) in enumerate(self.addresses.items(), self.first_peer_port):
            host = "127.0.0.1" if self.namespace else address
            peers[name] = f"http://{host}:{port}"
        options = {
            "name": member,
            "listen-client-urls": f"https://{self.endpoints[member]}",
            "advertise-client-urls": f"https://{self.endpoints[member]}",
            "listen-peer-urls": peers[member],
            "initial-advertise-peer-urls": peers[member],
            "initial-cluster": ",".join(f"{name}={url}" for name, url in peers.items()),
            "client-cert-auth": "true",
            "trusted-ca-file": self.certificates / "ca.pem",
            "cert-file": self.certificates / f"{member}.pem",
            "key-file": self.certificates / f"{member}.key",
            "auto-compaction-mode": "revision",
            "auto-compaction-retention": "1000",
            "enable-grpc-gateway": "false",
            "unsafe-no-fsync": "true",
        }
        words = [self._data_option(member), *(f"--{name}={value}" for name, value in options.items())]

        # `lab down` finds processes by their network namespace, and would miss a child that has not entered
        # it yet. So the child inherits the labs' lock (`namespaces.inherited`), which makes `lab down` wait.
        # Inside, bash starts etcd in the background without that descriptor, and prints its pid.
        close_locks = " ".join(f"{fd}>&-" for fd in namespaces.inherited)
        enter = namespaces.command_prefix(self.namespace) if self.namespace else []
        detached = ["bash", "-c", f'"$@" >&2 {close_locks} & echo $!', "bash"]
        with (self.folder / f"{member}.log").open("a") as log:
            pid = subprocess.run(
                [*enter, *detached, program("etcd"), *words, *self.options],
                pass_fds=[*namespaces.inherited],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                cwd="/",
                env={"PATH": os.environ.get("PATH", os.defpath), "GOMAXPROCS": "2"},
                start_new_session=True,
                check=False,
            ).stdout
        (self.folder / f"{member}.pid").write_bytes(pid)

        # Wait for the exec(2). During it the command line is empty, and `pid` would take the member for dead.
        deadline = time.monotonic() + _PATIENCE_SECONDS
        while time.monotonic() < deadline and _is_starting(pid):
            time.sleep(0.005)

    def _data_option(self, member: str) -> str:
        return f"--data-dir={self.folder / member}"

    def _pids(self, members: Sequence[str]) -> list[int]:
        pids = [self.pid(member) for member in members or self.addresses]
        return [pid for pid in pids if pid is not None]

    def _signal(self, members: Sequence[str], number: signal.Signals) -> None:
        for pid in self._pids(members):
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def _last_lines(self) -> list[str]:
        return [
            f"{log.stem}: {line}"
            for log in sorted(self.folder.glob("*.log"))
            for line in log.read_text(errors="replace").splitlines()[-3:]
        ]


def _process_state(pid: int) -> str:
    """Return the state's letter from /proc/PID/stat, such as T for stopped or Z for a zombie."""
    _, _, after_name = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")
    return after_name[:1]


def _is_starting(pid: bytes) -> bool:
    """Return whether a process lives, and has not yet become etcd."""
    with suppress(OSError, ValueError):
        if _process_state(int(pid)) == "Z":
            return False
        executable, _, _ = Path(f"/proc/{int(pid)}/cmdline").read_bytes().partition(b"\0")
        return not executable.endswith(b"etcd")
    return False
