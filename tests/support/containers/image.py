"""The image of the container tests: Debian with python3, tini and procps, and nothing of cw-snapshot.

Made once for all clones and workers; nothing is pulled.
"""

from __future__ import annotations

import fcntl
import hashlib
import io
import json
import os
import platform
import shutil
import site
import sys
import tarfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from tests.install.roots import run

IMAGE = "localhost/cw-test:1"
OTHER_IMAGE = "localhost/cw-test:other"
"""The same with one more file, /other."""
USERS = (1000, 1001)
"""For each, IMAGE-UID starts as that user: ctr 1.6 has no option for it."""
PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_SOURCES = Path(__file__).parents[3]
JOBS = f"{_SOURCES}/tests/support/jobs:/jobs:ro"
"""A volume with the test jobs."""
# Not in root's home: ordinary users run sandboxes in it. A change of the image needs a new number.
_CACHE = Path("/var/cache/cw-snapshot-tests/image-1")
_SUITE = platform.freedesktop_os_release()["VERSION_CODENAME"]


def cached(name: str, make: Callable[[Path], object]) -> Path:
    """A folder that `make` fills once. Don't change it."""
    folder = _CACHE / _SUITE / name
    folder.parent.mkdir(parents=True, exist_ok=True)
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            draft = folder.with_suffix(".draft")
            shutil.rmtree(draft, ignore_errors=True)
            draft.mkdir()
            make(draft)
            draft.rename(folder)
    return folder


def root() -> Path:
    """The image's files. It is this machine's Debian release, so our Python's packages run in it."""

    def make(draft: Path) -> None:
        packages = "--include=python3,tini,procps"
        run("unshare", "--mount", "debootstrap", "--variant=minbase", packages, _SUITE, draft)
        for unused in ("var/cache/apt", "var/lib/apt", "usr/share/doc", "usr/share/locale", "usr/share/man"):
            shutil.rmtree(draft / unused)

    return cached("root", make)


def archive() -> Path:
    """The images in the format of `docker save`."""
    return cached("archive", _pack) / "images.tar"


def _pack(folder: Path) -> None:
    run("tar", "-C", root(), "--numeric-owner", "--exclude=./dev/*", "-cf", folder / "base.tar", ".")
    with tarfile.open(folder / "other.tar", "w") as other:
        other.addfile(tarfile.TarInfo("other"), io.BytesIO())
    manifest, layers, digests = [], [], []
    for name, layer in ((IMAGE, "base.tar"), (OTHER_IMAGE, "other.tar")):
        layers.append(layer)
        digests.append("sha256:" + hashlib.sha256((folder / layer).read_bytes()).hexdigest())
        for user in (0, *USERS):
            config = {
                "architecture": run("dpkg", "--print-architecture").strip(),
                "os": "linux",
                "config": {"Env": [f"PATH={PATH}"], "User": f"{user}:{user}" if user else ""},
                "rootfs": {"type": "layers", "diff_ids": digests},
            }
            (folder / f"{layer}.{user}.json").write_text(json.dumps(config))
            tag = f"{name}-{user}" if user else name
            manifest.append({"Config": f"{layer}.{user}.json", "RepoTags": [tag], "Layers": list(layers)})
    (folder / "manifest.json").write_text(json.dumps(manifest))
    run("tar", "--remove-files", "-cf", "images.tar", *os.listdir(folder), cwd=folder)


def with_torch(first: Mapping[str, str] = {}, libraries: Sequence[str] = ()) -> tuple[list[str], list[str]]:
    """A command that starts our Python with its packages in a container, and the read-only volumes that it
    needs. The examples are in /examples.

    :param first: folders of packages that go before ours, by their place in the container.
    :param libraries: folders in the container for LD_LIBRARY_PATH.
    """
    folders = [folder for folder in site.getsitepackages() if Path(folder).is_dir()]
    packages = {**first, **{f"/packages/{n}": folder for n, folder in enumerate(folders)}}
    volumes = [f"{_SOURCES}/examples:/examples:ro", *(f"{s}:{d}:ro" for d, s in packages.items())]
    command = ["env", f"PYTHONPATH={':'.join(packages)}", "OMP_NUM_THREADS=1", "GLOO_SOCKET_IFNAME=lo"]
    command += ["USER=trainer"]  # torch wants a name, and the image knows no ordinary user
    command += [f"LD_LIBRARY_PATH={':'.join([*libraries, '/python/lib'])}"]
    if sys.base_prefix == "/usr":
        return [*command, "python3"], volumes
    return [*command, "/python/bin/python3"], [*volumes, f"{sys.base_prefix}:/python:ro"]
