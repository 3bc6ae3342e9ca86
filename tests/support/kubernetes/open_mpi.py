"""An image with Debian's Open MPI and sshd, made like the MPI operator's base image, and MPIJobs of it."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

from tests.install.roots import run
from tests.support.containers import image as debian
from tests.support.kubernetes import images
from tests.support.kubernetes.controllers.objects import manifest

IMAGE = "localhost/open-mpi:1"
PORT = 2222
_HOME = "/home/mpiuser"
_PACKAGES = ("openssh-server", "openmpi-bin", "python3-mpi4py", "libcap2-bin")
_PREPARE = f"""
printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d
chmod +x /usr/sbin/policy-rc.d
DEBIAN_FRONTEND=noninteractive dpkg --force-depends --force-unsafe-io --install /packages/*.deb
rm -r /packages /usr/share/doc /usr/share/man
mkdir -p /run/sshd
setcap CAP_NET_BIND_SERVICE=+eip /usr/sbin/sshd
printf 'Port {PORT}\\nStrictHostKeyChecking no\\nUserKnownHostsFile /dev/null\\n' >>/etc/ssh/ssh_config
printf 'Port {PORT}\\nStrictModes no\\n' >>/etc/ssh/sshd_config
useradd --create-home --uid 1000 mpiuser
printf 'Port {PORT}\\nStrictModes no\\nPidFile {_HOME}/sshd.pid\\n' >{_HOME}/.sshd_config
printf 'HostKey {_HOME}/.ssh/id_rsa\\nSetEnv "OWN=a b"\\n' >>{_HOME}/.sshd_config
"""


def archive() -> Path:
    def make(folder: Path) -> None:
        with images.image(folder / "image", IMAGE) as root:
            shutil.rmtree(root)
            run("cp", "-a", debian.root(), root)
            (root / "packages/partial").mkdir(parents=True)
            places = [f"-oDir::State::status={root}/var/lib/dpkg/status", f"-oDir::Cache={folder}"]
            places.append(f"-oDir::Cache::archives={root}/packages")
            run("apt-get", "install", "-y", *places, "--no-install-recommends", "--download-only", *_PACKAGES)
            run("unshare", "--net", "--pid", "--fork", "chroot", root, "sh", "-ec", _PREPARE)

    return debian.cached("open-mpi-1", make) / "image"


def mpi_job(team: Any, program: list[str], *, is_root: bool, **worker: object) -> Any:
    """An MPIJob that runs four ranks in two workers, which get more fields from `worker`."""

    def role(replicas: int, **fields: object) -> Any:
        mounts = [{"name": "data", "mountPath": "/data"}]
        container = {"name": "main", "image": IMAGE, "volumeMounts": mounts, **fields}
        labels = {"team": "nlp"}
        spread = {
            "maxSkew": 1,
            "topologyKey": "kubernetes.io/hostname",
            "whenUnsatisfiable": "ScheduleAnyway",
        }
        spec = {
            "containers": [container],
            "securityContext": {} if is_root else {"runAsUser": 1000},
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
            "topologySpreadConstraints": [spread | {"labelSelector": {"matchLabels": labels}}],
        }
        return {"replicas": replicas, "template": {"metadata": {"labels": labels}, "spec": spec}}

    mpirun = ["mpirun", "--allow-run-as-root", "-n", "4", "--bind-to", "none"]
    mpirun += ["--mca", "mpi_yield_when_idle", "1"]  # the nodes share few cores
    sshd = {} if is_root else {"command": ["/usr/sbin/sshd", "-De", "-f", f"{_HOME}/.sshd_config"]}
    roles = {"Launcher": role(1, command=[*mpirun, *program]), "Worker": role(2, **sshd | worker)}
    spec = {"slotsPerWorker": 2, "mpiReplicaSpecs": roles, "runPolicy": {"cleanPodPolicy": "Running"}}
    keys = {} if is_root else {"sshAuthMountPath": f"{_HOME}/.ssh"}
    return manifest("MPIJob", "llama", team.name, spec | keys)
