"""The releases of Slurm that scripts/setup-slurm unpacks."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from enum import Enum
from pathlib import Path


class SlurmRelease(Enum):
    """The value is the name of its folder."""

    DISTRIBUTION = "slurm"
    """22.05 on Debian 12, which is the oldest that has run."""
    CURRENT = "slurm-trixie"
    """Debian 13's 24.11. Only this one has PMIx."""
    NEWEST = "slurm-sid"
    """Only this one has slurmdbd."""

    def copy_to(self, folder: Path) -> Path:
        """Copy the programs, since ordinary users submit jobs too, and may not reach the checkout."""
        unpacked = Path(sys.prefix, "lib/cw-snapshot", self.value)
        option = " --newest" if self is SlurmRelease.NEWEST else ""
        assert unpacked.is_dir(), f"there is no Slurm in {unpacked}: run scripts/setup-slurm{option}"
        shutil.copytree(unpacked, folder, symlinks=True)
        if self is not SlurmRelease.DISTRIBUTION:
            programs = [path for path in (folder / "bin").iterdir() if not path.is_symlink()]
            patchelf = Path(sys.prefix, "bin/patchelf")
            for program in programs:
                subprocess.run([patchelf, "--set-interpreter", loader_in(folder), program], check=True)
        if self is SlurmRelease.CURRENT:
            _use_own_pmix(folder / "lib/slurm-wlm/mpi_pmix_v5.so")
        return folder


def loader_in(folder: Path) -> Path:
    """Return the dynamic loader of a copy that has a C library of its own."""
    return next(folder.glob("lib/ld-linux-*"))


def _use_own_pmix(plugin: Path) -> None:
    """The plugin opens libpmix in a folder that is compiled into it (src/plugins/mpi/pmix/mpi_pmix.c)."""
    code, count = re.subn(
        rb"(?<=\0)/usr/lib/[\w-]+/pmix2/lib(?=\0)",
        lambda found: b"$ORIGIN/..".ljust(len(found[0]), b"/"),
        plugin.read_bytes(),
    )
    assert count, f"can't find the folder of libpmix in {plugin}"
    plugin.write_bytes(code)
