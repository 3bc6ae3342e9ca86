"""Debian's kernels and programs for any suite and architecture: unpacked into a cache, never installed."""

from __future__ import annotations

import fcntl
import lzma
import os
import platform
import re
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "cw-snapshot/emulated"
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"


def output(*command: str | Path, cwd: Path | None = None) -> str:
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


def _mirror() -> str:
    """The one that this machine uses for its own suite."""
    ours = f"Codename: {platform.freedesktop_os_release()['VERSION_CODENAME']}"
    found = output("apt-get", "indextargets", "--format", "$(REPO_URI)", "Origin: Debian", ours).split()
    assert found, "no Debian mirror is configured, or `apt-get update` never ran"
    return found[0]


class Apt:
    """An apt with its own state in `folder`, where it also puts its downloads."""

    def __init__(self, folder: Path, suite: str, arch: str, component: str = "main") -> None:
        (folder / "lists/partial").mkdir(parents=True)
        (folder / "status").touch()
        (folder / "sources.list").write_text(f"deb [signed-by={_KEYRING}] {_mirror()} {suite} {component}\n")
        settings = {
            "Dir::Etc::sourcelist": folder / "sources.list",
            "Dir::Etc::sourceparts": "-",
            "Dir::State::status": folder / "status",
            "Dir::Cache::pkgcache": "pkgcache.bin",
            **dict.fromkeys(("Dir::State", "Dir::Cache", "Dir::Cache::archives"), folder),
            **dict.fromkeys(("APT::Architecture", "APT::Architectures"), _ARCHITECTURES[arch]),
            "APT::Sandbox::User": "root",
            "Acquire::Retries": 3,
        }
        self._folder = folder
        self._options = [f"-o{name}={value}" for name, value in settings.items()]
        self("apt-get", "update", "--error-on=any")

    def __call__(self, program: str, *words: str) -> str:
        return output(program, *self._options, *words, cwd=self._folder)


def _unpacked(name: str, suite: str, arch: str, download: Callable[[Apt], object]) -> Path:
    folder = CACHE / f"{suite}-{arch}-{name}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            with tempfile.TemporaryDirectory(dir=CACHE) as temporary:
                work = Path(temporary)
                download(Apt(work, suite, arch))
                for package in work.glob("*.deb"):
                    output("dpkg-deb", "-x", package, work / "root")
                (work / "root").rename(folder)
    return folder


def programs(arch: str, packages: Sequence[str]) -> Path:
    """A root folder with these packages of Debian 13 and their dependencies. Their scripts have not run."""
    words = ("install", "--yes", "--download-only", "--no-install-recommends", *packages)
    return _unpacked("+".join(sorted(packages)), "trixie", arch, lambda apt: apt("apt-get", *words))


def own_package(name: str) -> Path:
    """A package of this machine's suite, for a program that runs on our files but must not be installed."""
    suite = platform.freedesktop_os_release()["VERSION_CODENAME"]
    return _unpacked(name, suite, platform.machine(), lambda apt: apt("apt-get", "download", name))


@dataclass(frozen=True)
class Kernel:
    """The current kernel of a suite; `flavour` completes the package name linux-image-FLAVOUR."""

    suite: str
    arch: str
    flavour: str

    def _download(self, apt: Apt) -> None:
        needs = apt("apt-cache", "depends", f"linux-image-{self.flavour}")
        apt("apt-get", "download", *re.findall(r"Depends: (linux-image-\S+)", needs))

    @property
    def _root(self) -> Path:
        return _unpacked(f"linux-{self.flavour}", self.suite, self.arch, self._download)

    @property
    def image(self) -> Path:
        return next(self._root.glob("boot/vmlinuz-*"))

    def modules(self, names: Iterable[str]) -> dict[str, bytes]:
        """These modules and those they depend on, in loading order. Built-in ones are left out."""
        listing = next(self._root.rglob("modules.builtin"))
        built_in = {_module_name(line) for line in listing.read_text().split()}
        paths = {_module_name(path.name): path for path in listing.parent.rglob("*.ko*")}
        found: dict[str, bytes] = {}

        def add(name: str) -> None:
            if name not in found and name not in built_in:
                data = paths[name].read_bytes()
                data = lzma.decompress(data) if paths[name].suffix == ".xz" else data
                for needed in filter(None, re.findall(rb"\0depends=([^\0]*)", data)[0].decode().split(",")):
                    add(_module_name(needed))
                found[name] = data

        for name in names:
            add(_module_name(name))
        return found


def _module_name(path: str) -> str:
    return Path(path).name.partition(".")[0].replace("-", "_")


KERNELS = {
    "x86_64-5.10": Kernel("bullseye", "x86_64", "amd64"),
    "x86_64-6.1": Kernel("bookworm", "x86_64", "amd64"),
    "x86_64-6.12": Kernel("trixie", "x86_64", "amd64"),
    "aarch64-6.1": Kernel("bookworm", "aarch64", "arm64"),
    "aarch64-6.12-16k": Kernel("trixie", "aarch64", "arm64-16k"),
}
