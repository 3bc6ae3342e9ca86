"""An OCI hook and mounts that do to a container what NVIDIA's container toolkit does, without a GPU."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

LIBRARIES = f"/usr/lib/{os.uname().machine}-linux-gnu"
_HOOK = """
import json, os, subprocess, sys, uuid
libraries, version = sys.argv[1:]
os.chdir(json.load(sys.stdin)["bundle"])
root = json.load(open("config.json"))["root"]["path"]
os.makedirs(scratch := f"{root}/run/nvidia-ctk-hook{uuid.uuid4()}")
subprocess.run(["/bin/mount", "-t", "tmpfs", "-o", "size=4096", "tmpfs", scratch], check=True)
open(f"{scratch}/nvct-params", "w").write("ModifyDeviceFiles: 0\\n")
os.makedirs(f"{root}/run/nvidia-ctk-hook/{uuid.uuid4()}")
for link, target in (("so.1", f"so.{version}"), ("so", "so.1")):
    os.symlink(f"libnvidia-cfg.{target}", f"{root}{libraries}/libnvidia-cfg.{link}")
open(f"{root}/etc/ld.so.conf.d/00-nvcr-{uuid.uuid4().int % 2**32}.conf", "w").write(libraries + "\\n")
# As after ldconfig, the cache is new and valid. The loader ignores the tail, which tells containers apart.
open(f"{root}/etc/ld.so.cache", "ab").write(uuid.uuid4().hex.encode())
"""


def like_nvidia(folder: Path, gpu: str = "GPU-0", driver: str = "580.65.06") -> list[str]:
    """Options for `Podman.run`. Each container gets a tmpfs and a file in ld.so.conf.d with random names, its
    own ld.so.cache, a driver's library with its links, nvidia-persistenced's socket and its GPU's marker.

    The library is not libcuda, so that it can't hide a stand-in for that.

    :param folder: receives the node's side of it.
    """
    node = folder / f"nvidia-{driver}"
    (node / "hooks").mkdir(parents=True, exist_ok=True)
    library, socket = node / f"libnvidia-cfg.so.{driver}", node / "socket"
    if not library.exists():
        library.write_text(f"driver {driver}\n")
        socket.touch()
        hook = {"path": sys.executable, "args": [sys.executable, "-ISc", _HOOK, LIBRARIES, driver]}
        when = {"when": {"always": True}, "stages": ["createContainer"]}
        (node / "hooks/nvidia.json").write_text(json.dumps({"version": "1.0.0", "hook": hook, **when}))
    return [
        f"--hooks-dir={node}/hooks",
        f"--volume={library}:{LIBRARIES}/{library.name}:ro",
        f"--volume={socket}:/run/nvidia-persistenced/socket",
        f"--volume=/dev/null:/var/run/nvidia-container-devices/{gpu}:ro",
    ]
