"""Real container runtimes behind one interface, each with storage and sockets of its own.

`python -m tests.support.containers.runtimes` prepares the images.
"""

from __future__ import annotations

import json
import os
import resource
import secrets
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from tests.support.containers.image import IMAGE, PATH, archive, cached, root
from tests.support.containers.yard import Yard

_PATIENCE = 120


def _call(*command: object, check: bool = True) -> str:
    words = list(map(str, command))
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, cwd="/")
    assert not (check and done.returncode), f"{words}: exit {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout


def _until(condition: Callable[[], object], why: Callable[[], str]) -> None:
    deadline = time.monotonic() + _PATIENCE
    while not condition():
        assert time.monotonic() < deadline, why()
        time.sleep(0.02)


def _text(path: Path) -> str:
    with suppress(FileNotFoundError, ProcessLookupError):
        return path.read_text(errors="replace")
    return ""


@dataclass
class Box:
    """A container, and what it was started with."""

    runtime: Runtime
    name: str
    command: list[str]
    user: int | None
    volumes: list[tuple[str, str, str]]
    network: str | Path | None
    memory: int | str | None
    env: Mapping[str, str]
    image: str
    options: Sequence[str]
    pid: int = 0
    """Of its command; 0 if that ended at once."""
    client: subprocess.Popen | None = None

    def file(self, kind: str) -> Path:
        return self.runtime.folder / f"{self.name}.{kind}"

    def logs(self) -> str:
        """Its stdout and stderr so far."""
        return self.runtime.logs(self)

    def await_log(self, text: str) -> str:
        """Its logs, once they hold `text`."""
        _until(lambda: text in _text(self.file("log")) or not self.running(), self.logs)
        if not self.running():
            self.wait()
        logs = self.logs()
        assert text in logs, logs
        return logs

    def running(self) -> bool:
        return _text(Path(f"/proc/{self.pid}/stat")).rpartition(") ")[2][:1] not in ("", "Z")

    def exec(self, *command: object, check: bool = True) -> str:
        """The stdout of a command in it."""
        words = command[0] if isinstance(command[0], list) else command
        return _call(*self.runtime.entry(self), *words, check=check)

    def stop(self, seconds: int = 60) -> int:
        """SIGTERM, and SIGKILL after `seconds`. Returns the exit status."""
        self.runtime.stop(self, seconds)
        return self.wait()

    def wait(self) -> int:
        """Its exit status; 128 + N after signal N."""
        _until(lambda: not self.running(), self.logs)
        return self.runtime.status(self)

    def remove(self) -> None:
        """Kill it, and delete what it wrote."""
        self.runtime.remove(self)


class Runtime:
    """As a context manager, ends all its containers."""

    def __init__(self) -> None:
        self.yard = Yard()
        self.folder = self.yard.folder
        self.boxes: list[Box] = []
        self._children: list[subprocess.Popen] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.yard.close()
        for child in self._children:
            child.kill()
            child.wait()

    def run(
        self,
        command: Sequence[object],
        *,
        name: str = "box",
        user: int | None = None,
        volumes: Sequence[str] | Mapping[object, str] = (),
        network: str | Path | None = None,
        memory: int | str | None = None,
        env: Mapping[str, str] | None = None,
        image: str = IMAGE,
        options: Sequence[str] = (),
    ) -> Box:
        """Start a container with the runtime's default capabilities and seccomp profile.

        :param name: gets a random ending, since tests run side by side.
        :param volumes: "SOURCE:DESTINATION[:ro]" each, or {SOURCE: "DESTINATION[:ro]"}.
        :param network: a network namespace's path, or "host". By default a new one with only loopback.
        :param memory: limit in bytes.
        :param options: for the runtime's own command.
        """
        texts = [f"{s}:{d}" for s, d in volumes.items()] if isinstance(volumes, Mapping) else volumes
        binds = [tuple(f"{text}:rw".split(":")[:3]) for text in texts]
        name = f"{name}-{secrets.token_hex(3)}"
        box = Box(
            self, name, list(map(str, command)), user, binds, network, memory, env or {}, image, options
        )
        self.boxes.append(box)
        self.start(box)
        # Until then the first process is still the runtime's own.
        _until(
            lambda: not _text(Path(f"/proc/{box.pid}/comm")).startswith("runc:") or not box.running(),
            box.logs,
        )
        return box

    def start(self, box: Box) -> None:
        raise NotImplementedError

    def entry(self, box: Box) -> list[object]:
        """The start of a command that runs in the container."""
        raise NotImplementedError

    def logs(self, box: Box) -> str:
        return _text(box.file("log"))

    def stop(self, box: Box, seconds: int) -> None:
        for number, patience in ((signal.SIGTERM, seconds), (signal.SIGKILL, _PATIENCE)):
            with suppress(ProcessLookupError, subprocess.TimeoutExpired):
                if box.client.poll() is None and box.pid and patience:
                    os.kill(box.pid, number)
                box.client.wait(patience)

    def status(self, box: Box) -> int:
        return box.client.wait(_PATIENCE)

    def remove(self, box: Box) -> None:
        self.stop(box, 0)

    def spawn(self, name: str, *command: object) -> subprocess.Popen:
        """Start a command whose output goes through a pipe into NAME.log."""
        piped = ["bash", "-c", 'set -o pipefail; : | "$@" 2>&1 | cat >"$0"', self.folder / f"{name}.log"]
        words = list(map(str, [*self.yard.within(f"run-{name}"), *piped, *command]))
        self._children.append(
            subprocess.Popen(words, stdin=subprocess.DEVNULL, cwd="/", start_new_session=True)
        )
        return self._children[-1]


class Podman(Runtime):
    """Root's podman, with runc: crun refuses machines that mix both versions of cgroups."""

    def __init__(self) -> None:
        super().__init__()
        # podman's default limits are above ours, and raising them needs CAP_SYS_RESOURCE.
        kinds = {"nofile": resource.RLIMIT_NOFILE, "nproc": resource.RLIMIT_NPROC}
        limits = {name: min(resource.getrlimit(kind)[1] % 2**64, 16384) for name, kind in kinds.items()}
        self._limits = [f"--ulimit={name}={limit}:{limit}" for name, limit in limits.items()]
        settings = self.folder / "containers.conf"
        # The variable replaces the distribution's settings. By default all podmans share one set of locks.
        usual = _text(Path("/usr/share/containers/containers.conf")) or "\n[engine]\n"
        settings.write_text(usual.replace("\n[engine]\n", '\n[engine]\nlock_type = "file"\n'))
        self._podman = [
            *self.yard.within("podman"),
            *("env", f"CONTAINERS_CONF={settings}", "podman", "--runtime=runc", "--storage-driver=overlay"),
            *(
                "--cgroup-manager=cgroupfs",
                "--events-backend=none",
                f"--runtime-flag=root={self.folder}/runc",
            ),
            f"--network-config-dir={self.folder}/networks",
        ]
        images = f"--storage-opt=overlay.imagestore={cached('podman', self._load)}"
        self.command = [*self._podman, *self._places(self.folder / "root", "run"), images]

    def _places(self, store: Path, run: str) -> list[str]:
        return [f"--root={store}", f"--runroot={self.folder}/{run}", f"--tmpdir={self.folder}/{run}-tmp"]

    def _load(self, store: Path) -> None:
        _call("unshare", "--mount", *self._podman, *self._places(store, "load"), "load", "-i", archive())

    def call(self, *arguments: object, check: bool = True) -> str:
        """The stdout of `podman ARGUMENTS`."""
        return _call(*self.command, *arguments, check=check)

    def start(self, box: Box) -> None:
        network = {None: "none", "host": "host"}.get(box.network, f"ns:{box.network}")
        self.call(
            *("run", "--detach", "--pull=never", f"--name={box.name}", f"--network={network}", *self._limits),
            *(f"--cgroup-parent=/{self.yard.name}", f"--pidfile={box.file('pid')}"),
            *("--log-driver=k8s-file", f"--log-opt=path={box.file('log')}"),
            *([] if box.user is None else [f"--user={box.user}:{box.user}"]),
            *([f"--memory={box.memory}"] if box.memory else []),
            *(f"--volume={':'.join(volume)}" for volume in box.volumes),
            *("--http-proxy=false", *(f"--env={key}={value}" for key, value in box.env.items())),
            *(*box.options, box.image, *box.command),
        )
        box.pid = int(_text(box.file("pid")) or 0)

    def entry(self, box: Box) -> list[object]:
        return [*self.command, "exec", box.name]

    def logs(self, box: Box) -> str:
        """What `podman logs` prints, but cheap enough to poll. A record is: time, stream, F or P(artial)."""
        records = (line.split(" ", 3) for line in _text(box.file("log")).split("\n")[:-1])
        return "".join("".join(record[3:]) + "\n" * (record[2] == "F") for record in records)

    def stop(self, box: Box, seconds: int) -> None:
        self.call("stop", f"--time={seconds}", box.name)

    def status(self, box: Box) -> int:
        return int(self.call("wait", box.name))

    def remove(self, box: Box) -> None:
        if box.running():
            self.call("kill", box.name, check=False)
            box.wait()
        self.call("rm", "--force", "--ignore", box.name)


class Containerd(Runtime):
    """A containerd of its own, driven by ctr."""

    def __init__(self, namespace: str = "default") -> None:
        super().__init__()
        self.socket = self.folder / "containerd.sock"
        self.command = ["ctr", f"--address={self.socket}", f"--namespace={namespace}"]
        # Its databases are copied; the unpacked layers are shared.
        loaded, store = (
            cached(f"containerd-{namespace}".removesuffix("-default"), self._load),
            self.folder / "root",
        )
        shutil.copytree(loaded, store, ignore=shutil.ignore_patterns("fs", "sha256"))
        for layer in loaded.glob("*/snapshots/*/fs"):
            (store / layer.relative_to(loaded)).symlink_to(layer)
        for blob in loaded.glob("*/blobs/sha256/*"):
            (store / blob.relative_to(loaded)).parent.mkdir(exist_ok=True)
            (store / blob.relative_to(loaded)).symlink_to(blob)
        self.daemon = self._serve(store)

    def __exit__(self, *_: object) -> None:
        try:
            for box in self.boxes:
                box.remove()  # or its shim's socket stays in /run
        finally:
            super().__exit__()

    def _serve(self, store: Path) -> subprocess.Popen:
        settings, log = self.folder / "containerd.toml", self.folder / "containerd.log"
        unused = ["grpc.v1.cri", "internal.v1.opt", "snapshotter.v1.aufs", "tracing.processor.v1.otlp"]
        settings.write_text(f"version = 2\ndisabled_plugins = {[f'io.containerd.{n}' for n in unused]}\n")
        places = [f"--root={store}", f"--state={self.folder}/state", f"--address={self.socket}"]
        with log.open("w") as output:
            command = [*self.yard.within("containerd"), "containerd", f"--config={settings}", *places]
            daemon = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        self._children.append(daemon)
        _until(lambda: "successfully booted" in _text(log) or daemon.poll() is not None, log.read_text)
        assert daemon.poll() is None, _text(log)
        return daemon

    def _load(self, store: Path) -> None:
        daemon = self._serve(store)
        self.call("images", "import", archive())
        daemon.terminate()
        daemon.wait()

    def call(self, *arguments: object, check: bool = True) -> str:
        """The stdout of `ctr ARGUMENTS`."""
        return _call(*self.command, *arguments, check=check)

    def start(self, box: Box) -> None:
        network = {None: [], "host": ["--net-host"]}.get(box.network, [f"--with-ns=network:{box.network}"])
        box.client = self.spawn(
            box.name,
            *(*self.command, "run", "--rm", "--seccomp", *network, f"--pid-file={box.file('pid')}"),
            *(f"--cgroup=/{self.yard.name}/{box.name}", f"--runc-root={self.folder}/runc"),
            f"--fifo-dir={self.folder}/fifos",
            *([f"--memory-limit={box.memory}"] if box.memory else []),
            *(f"--mount=type=bind,src={s},dst={d},options=rbind:{mode}" for s, d, mode in box.volumes),
            *(f"--env={key}={value}" for key, value in box.env.items()),
            *(*box.options, f"{box.image}-{box.user}" if box.user else box.image, box.name, *box.command),
        )
        _until(lambda: _text(box.file("pid")) or box.client.poll() is not None, box.logs)
        assert box.file("pid").exists(), box.logs()
        box.pid = int(_text(box.file("pid")))

    def entry(self, box: Box) -> list[object]:
        options = [f"--exec-id={secrets.token_hex(4)}", f"--fifo-dir={self.folder}/fifos"]
        return [*self.command, "tasks", "exec", *options, box.name]


def as_user(uid: int) -> list[str]:
    """The start of a command that an ordinary user runs."""
    return ["setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups"]


def sandbox(volumes: Sequence[tuple[str, str, str]]) -> list[str]:
    """The start of a bwrap command: user and mount namespaces only, as enroot and Apptainer make them."""
    words = ["bwrap", "--unshare-user", "--chdir", "/", "--bind", "/proc", "/proc", "--dev", "/dev"]
    words += ["--tmpfs", "/tmp", "--tmpfs", "/dev/shm", "--ro-bind", "/sys", "/sys"]
    for entry in sorted(root().iterdir()):
        if entry.is_symlink():
            words += ["--symlink", str(entry.readlink()), f"/{entry.name}"]
        elif entry.name in ("usr", "etc", "var", "bin", "sbin", "lib", "lib64"):
            words += ["--ro-bind", str(entry), f"/{entry.name}"]
    for source, destination, mode in volumes:
        words += ["--ro-bind" if mode == "ro" else "--bind", source, destination]
    return words


class Bubblewrap(Runtime):
    """Sandboxes of an ordinary user, by default uid 1000, in the host's pid namespace."""

    def start(self, box: Box) -> None:
        assert box.memory is None, "a sandbox has no limits"
        box.user = 1000 if box.user is None else box.user
        network = {None: ["unshare", "--net"], "host": []}.get(
            box.network, ["nsenter", f"--net={box.network}"]
        )
        # The user may not be able to reach the sources, so root mounts them nearby first.
        script, volumes = ["ip link set lo up"] * (box.network is None), []
        for number, (source, destination, mode) in enumerate(box.volumes):
            near = box.file(f"volume{number}")
            near.mkdir() if Path(source).is_dir() else near.touch()
            script.append(f"mount --bind '{source}' {near}")
            volumes.append((str(near), destination, mode))
        script.append(f'exec "$@" 9>{box.file("info")}')
        box.client = self.spawn(
            box.name,
            *(*network, "unshare", "--mount", "sh", "-ec", "\n".join(script), "sh", *as_user(box.user)),
            *("env", "-i", f"PATH={PATH}", *(f"{key}={value}" for key, value in box.env.items())),
            *(*sandbox(volumes), "--info-fd", 9, *box.options, *box.command),
        )
        _until(lambda: "}" in _text(box.file("info")) or box.client.poll() is not None, box.logs)
        assert _text(box.file("info")), box.logs()
        box.pid = json.loads(_text(box.file("info")))["child-pid"]
        task = Path(f"/proc/{box.pid}/task/{box.pid}")
        _until(lambda: _text(task / "comm") != "bwrap\n" or _text(task / "children"), box.logs)

    def entry(self, box: Box) -> list[object]:
        return ["nsenter", f"--target={box.pid}", "--mount", "--net", f"-S{box.user}", f"-G{box.user}"]

    def remove(self, box: Box) -> None:
        """Without a pid namespace, the children would outlive the first process and keep its log open."""
        pids = [box.pid] if box.pid and box.client.poll() is None else []
        for pid in pids:  # it grows meanwhile
            with suppress(OSError):
                pids += map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
                os.kill(pid, signal.SIGKILL)
        super().remove(box)


if __name__ == "__main__":
    with Podman(), Containerd():
        pass
