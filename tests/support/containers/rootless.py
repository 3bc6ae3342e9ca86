"""What users start by themselves: Apptainer from conda-forge, and rootless podman."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from tests.install.roots import run
from tests.support.containers.image import IMAGE, PATH, archive, cached, root
from tests.support.containers.runtimes import as_user, sandbox

USER = 1000
_ACCOUNT = """
for file in passwd group subuid subgid; do mount --bind "$0/$file" "/etc/$file"; done
exec "$@"
"""


def apptainer() -> Path:
    """An environment can't be moved, so the cached folder only marks that it is complete."""

    def install(mark: Path) -> None:
        prefix = mark.with_name("apptainer")
        run(
            "micromamba",
            "create",
            "-qy",
            "-p",
            prefix,
            "--override-channels",
            "-c",
            "conda-forge",
            "apptainer",
        )

    return cached("has-apptainer", install).with_name("apptainer") / "bin/apptainer"


def _login(folder: Path) -> list[str]:
    """Runs a command as a user with a name, a home and subordinate ids, all known only to that command."""
    home = folder / "home"
    for own in (home, folder / "run"):
        own.mkdir(exist_ok=True)
        os.chown(own, USER, USER)
    (folder / "passwd").write_text(f"root:x:0:0::/root:/bin/sh\nada:x:{USER}:{USER}::{home}:/bin/sh\n")
    (folder / "group").write_text(f"root:x:0:\nada:x:{USER}:\n")
    for name in ("subuid", "subgid"):
        (folder / name).write_text("ada:200000:65536\n")
    variables = [f"PATH={PATH}", f"HOME={home}", f"XDG_RUNTIME_DIR={folder}/run"]
    account = ["unshare", "--mount", "sh", "-ec", _ACCOUNT, str(folder)]
    return [*account, *as_user(USER), "env", f"--chdir={home}", *variables]


def front(runtime: str, folder: Path, volumes: dict[Path, str]) -> list[str]:
    """The start of a command that USER runs in the image.

    :param runtime: bwrap, apptainer or podman, and options for it.
    :param folder: for the user's files.
    """
    name, *options = runtime.split()
    binds = [f"{source}:{destination}" for source, destination in volumes.items()]
    if name == "bwrap":
        words = [*sandbox([(str(s), d, "rw") for s, d in volumes.items()]), *options]
    elif name == "apptainer":
        words = [str(apptainer()), "--silent", "exec", f"--bind={','.join(binds)}", *options, str(root())]
    else:
        assert shutil.which("newuidmap"), "apt-get install uidmap"
        words = [
            "podman",
            "--runtime=runc",
            "--cgroup-manager=cgroupfs",
            "--events-backend=none",
            "run",
            "--rm",
        ]
        words += ["--storage-driver=overlay", "--quiet", "--log-level=error"]
        words += ["--network=none", *(f"--volume={bind}" for bind in binds), *options]
        words += [f"docker-archive:{archive()}:{IMAGE}"]
    return [*_login(folder), *words]
