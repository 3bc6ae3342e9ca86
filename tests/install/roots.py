"""Fresh Debian systems, and running a script as if on a machine with one: no network, none of our files."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
from pathlib import Path

HERE = Path(__file__).parent
_ROOTS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "cw-snapshot/roots")
# pivot_root, not chroot: entering a job's mount namespace leads to the namespace's root.
_ENTER = """
base=$1 release=$2 tests=$3 outside=$4 inside=$5
mkdir -p given memory
mount -t tmpfs memory memory
cd memory
mkdir upper work root
mount -t overlay root -o "lowerdir=$base,upperdir=upper,workdir=work" root
cd root
mkdir release tests given old
mount --bind -o ro "$release" release
mount --bind -o ro "$tests" tests
mount --bind -o ro ../../given given
mount -t proc proc proc
mount --rbind /sys sys
mount --rbind /dev dev
mount -t tmpfs shm dev/shm
mount -t tmpfs -o mode=755 run run
ip link set lo up
echo "127.0.0.1 localhost" >etc/hosts
eval "$outside"
pivot_root . old
umount -l /old
exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 bash -exc ". /tests/steps.sh; $inside"
"""


def run(*command: object, cwd: Path | None = None) -> str:
    words = list(map(str, command))
    done = subprocess.run(words, cwd=cwd, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert done.returncode == 0, done.stdout[-6000:]
    return done.stdout


def need(*packages: str) -> None:
    """Install those of these Debian packages whose program is missing."""
    if missing := [name for name in packages if not shutil.which(name)]:
        run("apt-get", "-oDPkg::Lock::Timeout=300", "install", "-y", "--no-install-recommends", *missing)


def debian(suite: str, *, python: bool = False) -> Path:
    """The smallest system that debootstrap makes, or that with python3-venv. Cached: don't change it."""
    root = _ROOTS / f"{'python' if python else 'minbase'}-{suite}"
    _ROOTS.mkdir(parents=True, exist_ok=True)
    with root.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            need("debootstrap")
            draft = root.with_suffix(".draft")
            shutil.rmtree(draft, ignore_errors=True)
            more = ["--include=python3-venv"] if python else []
            run("unshare", "--mount", "debootstrap", "--variant=minbase", *more, suite, draft)
            draft.rename(root)
    return root


def run_in(root: Path, release: Path, folder: Path, script: str, outside: str = "") -> str:
    """Run `script` after steps.sh in a copy of `root`. /release and /given, `folder`/given, are read-only.

    :param outside: runs first, with this machine's programs, in the copy's top folder.
    """
    apart = ["unshare", "--mount", "--net", "--pid", "--ipc", "--uts", "--kill-child", "--mount-proc"]
    return run(*apart, "bash", "-ec", _ENTER, "enter", root, release, HERE, outside, script, cwd=folder)
