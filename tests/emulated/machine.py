"""Boot a kernel in QEMU, run a script as root, and get its output.

The machine has one processor and no network device. It needs no KVM, and nothing is mounted on the host.
"""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.emulated.debian import Kernel, output, programs

_BOARDS = {
    "x86_64": ("ttyS0", "-M pc -cpu Nehalem"),
    # SVE, BTI and pointer authentication. QEMU's own signing algorithm is much faster than Arm's.
    "aarch64": ("ttyAMA0", "-M virt -cpu max,pauth-impdef=on,sve256=on,sme=off"),
}
_OPTIONS = "-accel tcg -m 2048 -nodefaults -nic none -display none -serial stdio -no-reboot"
_DISK_MODULES = ("virtio_pci", "virtio_blk", "virtio_rng", "crc32c_generic", "ext4")
_PASSED = "the script exited with 0"

_FIRST_INIT = """#!/busybox sh
set -e
/busybox mkdir -p /dev /new
/busybox mount -t devtmpfs dev /dev
for module in /*.ko; do /busybox insmod $module; done
/busybox mount -t ext4 /dev/vda /new
exec /busybox switch_root /new /init
"""
_INIT = """#!/usr/bin/busybox sh
export PATH=/usr/sbin:/usr/bin HOME=/root
/usr/bin/busybox --install -s /usr/bin
for folder in bin sbin lib lib64; do ln -s usr/$folder /$folder; done
mkdir -p /proc /sys /dev /run /tmp /root /etc
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t cgroup2 cgroup /sys/fs/cgroup
mount -t devtmpfs dev /dev
mount -t tmpfs -o mode=755 run /run
mkdir /dev/shm /dev/pts /run/lock
mount -t tmpfs shm /dev/shm
mount -t devpts pts /dev/pts
echo root:x:0:0::/root:/bin/sh >/etc/passwd
hostname emulated
ip link set lo up
cd /root
mkfifo /run/output
cat /run/output &
setsid sh -e /script </dev/null >/run/output 2>&1
echo "the script exited with $?"
sleep 1
reboot -f
"""


def _executable(path: Path, text: str) -> None:
    path.write_text(text)
    path.chmod(0o755)


def _make_initrd(work: Path, modules: Mapping[str, bytes]) -> None:
    folder = work / "early"
    folder.mkdir()
    shutil.copy(work / "root/usr/bin/busybox", folder)
    _executable(folder / "init", _FIRST_INIT)
    for number, (name, data) in enumerate(modules.items()):
        (folder / f"{number:03}-{name}.ko").write_bytes(data)
    output("sh", "-c", "ls | cpio --quiet -o -H newc >../initrd", cwd=folder)


def _make_disk(work: Path, base: Path, files: Mapping[str, Path], script: str) -> None:
    root = work / "root"
    output("cp", "-a", base, root)
    for name, source in files.items():
        target = root / name.lstrip("/")
        target.parent.mkdir(parents=True, exist_ok=True)
        output("cp", "-aT", source, target)
    _executable(root / "init", _INIT)
    (root / "script").write_text(script)
    output("mke2fs", "-q", "-t", "ext4", "-O", "^has_journal,^metadata_csum", "-d", root, work / "disk", "4G")


def run(
    kernel: Kernel,
    script: str,
    log: Path,
    *,
    modules: Sequence[str] = (),
    packages: Sequence[str] = (),
    files: Mapping[str, Path] | None = None,
    seconds: int = 1500,
    skip_idle_time: bool = False,
) -> str:
    """Run `script` with BusyBox's `sh -e` and return the console's text. Fails unless the script succeeds.

    :param log: gets that text while the machine runs.
    :param modules: to load first; the kernel can't load any on demand.
    :param packages: of Debian 13, to unpack. The shell prefers its own commands unless given a path.
    :param files: maps paths in the machine to our files and folders.
    :param seconds: the machine is switched off after this time.
    :param skip_idle_time: an idle machine's clock jumps to its next timer, so it never follows the host's.
    """
    console, board = _BOARDS[kernel.arch]
    command = [
        *f"timeout --foreground {seconds} qemu-system-{kernel.arch} {board} {_OPTIONS}".split(),
        # A busy machine's clock counts instructions, so a loaded host trips no timeouts.
        *("-icount", "shift=2,sleep=off" if skip_idle_time else "shift=2"),
        *("-kernel", str(kernel.image), "-initrd", "initrd", "-device", "virtio-rng-pci"),
        *("-append", f"console={console} quiet panic=-1 mitigations=off nokaslr cryptomgr.notests"),
        *("-drive", "file=disk,format=raw,if=virtio,cache=unsafe"),
    ]
    # Not directly in /tmp: another test's restore would recreate the folder as one of its job's.
    with tempfile.TemporaryDirectory(dir=log.parent) as work, log.open("wb") as text:
        _make_disk(Path(work), programs(kernel.arch, ["busybox-static", *packages]), files or {}, script)
        _make_initrd(Path(work), kernel.modules([*_DISK_MODULES, *modules]))
        subprocess.run(command, cwd=work, stdin=subprocess.DEVNULL, stdout=text, stderr=text, check=False)
    printed = log.read_text(errors="replace")
    assert _PASSED in printed, printed
    return printed
