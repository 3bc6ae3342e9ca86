"""Acting as a user without rights."""

from __future__ import annotations

import subprocess
from pathlib import Path

NOBODY = 65534


def as_nobody(script: str, folder: Path) -> bool:
    """Run shell commands in a folder; whether all succeeded."""
    words = ["sh", "-ec", script]
    return not subprocess.run(
        words, cwd=folder, user=NOBODY, group=NOBODY, extra_groups=[], check=False
    ).returncode
