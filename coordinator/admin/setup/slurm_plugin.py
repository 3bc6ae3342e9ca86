"""Builds the plugin for a site's Slurm, from the source that the package has."""

from __future__ import annotations

import os
import stat
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path

from cw_snapshot.coordinator.host.trusted_paths import check_parents
from cw_snapshot.coordinator.records.slurm.fleet_rules import RULES_FILE
from cw_snapshot.errors import CwError, ExitCode, UsageError
from cw_snapshot.snapshot.native import native_dir

_SHOWN_LINES = 8
_PLUGIN_MARKER = b"SLURM_CW_SNAPSHOT\0"
"""A string in the compiled plugin, by which an earlier build is recognized."""


class PluginNotBuiltError(CwError):
    """The plugin for Slurm could not be compiled.

    Fix: install a C compiler and the headers of the Slurm that the nodes run: gcc, and libslurm-dev or
    slurm-devel. For a Slurm in /opt/slurm, set CFLAGS=-I/opt/slurm/include.
    """

    code = "plugin-not-built"
    exit_code = ExitCode.REFUSED


def _is_our_plugin(path: Path) -> bool:
    return path.is_file() and _PLUGIN_MARKER in path.read_bytes()


def build(target: Path, state_dir: Path) -> str:
    """Compile the plugin, and return its line for plugstack.conf."""
    target = target.absolute()
    native = native_dir().absolute()
    paths = [str(path) for path in (target, native / "cw-task", state_dir.absolute() / RULES_FILE)]
    for path in paths:
        if "#" in path or len(path.split()) != 1:
            raise UsageError(what=f"plugstack.conf can't name {path!r}, which has a space or #")
    if not target.parent.is_dir() or target.is_dir():
        raise UsageError(what=f"{target} is not the name of a file in a folder that exists")
    # Refuse another user's link before root writes through it. The plugin itself may not exist yet.
    with suppress(FileNotFoundError):
        check_parents(target)
    if target.exists() and not _is_our_plugin(target):
        raise UsageError(
            what=f"{target} exists, and is not this plugin; name a new file, such as cw-snapshot.so"
        )
    for folder in (native, *native.parents):
        if not folder.stat().st_mode & stat.S_IXOTH:
            raise UsageError(
                what=f"users can't enter {folder}, which has cw-task; install cw-snapshot elsewhere"
            )
    # Running steps have the old file mapped, so it is replaced and not overwritten.
    with tempfile.TemporaryDirectory(dir=target.parent, prefix=".cw-") as build_folder:
        built = Path(build_folder, target.name)
        compiler = [*(os.environ.get("CC") or "cc").split(), *os.environ.get("CFLAGS", "").split()]
        sources = map(str, sorted((native / "slurm-plugin").glob("*.c")))
        try:
            compilation = subprocess.run(
                [*compiler, "-O2", "-shared", "-fPIC", "-o", str(built), *sources],
                capture_output=True,
                text=True,
                errors="replace",
                check=False,
            )
        except OSError as error:
            raise PluginNotBuiltError(evidence=[f"{compiler[0]}: {error.strerror}"]) from error
        if compilation.returncode:
            raise PluginNotBuiltError(evidence=compilation.stderr.splitlines()[:_SHOWN_LINES])
        built.chmod(0o755)
        built.replace(target)
    check_parents(target)  # root loads it on every node
    # `optional`, so that jobs still run after an upgrade of Slurm that refuses the old plugin.
    return " ".join(["optional", *paths])
