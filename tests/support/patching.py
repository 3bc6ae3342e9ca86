"""Other builds of this machine's programs and libraries, for a mount namespace that is a patched node."""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Iterable
from pathlib import Path

from cw_snapshot.snapshot.files.build_ids import build_id


def mapped(pid: int) -> set[str]:
    lines = Path(f"/proc/{pid}/maps").read_text().splitlines()
    return {line[line.index(" /") + 1 :] for line in lines if " /" in line}


def patch_script(paths: Iterable[str], folder: Path) -> str:
    """Commands that mount over each file one that works alike, with another build-id or size."""
    commands = []
    for number, path in enumerate(paths):
        other = Path(shutil.copy(path, folder / f"patched-{number}"))
        data, old = other.read_bytes(), bytes.fromhex(build_id(other))
        other.write_bytes(data.replace(old, old[::-1]) if old else data + bytes(8))
        commands.append(shlex.join(["mount", "--bind", str(other), path]))
    return " && ".join(commands)
