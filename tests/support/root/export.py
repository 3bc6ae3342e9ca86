"""What `test_export.py` shares with other tests."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path
from typing import Any

from tests.support.criu_variants import criu_of
from tests.support.engine import Engine


def export(engine: Engine, name: str) -> Path:
    """Export the last snapshot of a job, and put the repository away. Gives the script that is there."""
    folders = engine.ok("repo", "export", f"latest:{name}", engine.folder / "plain", "--json").json["folders"]
    engine.repository.rename(engine.folder / "away")
    (folder,) = folders.values()
    return Path(folder) / "restore.sh"


def start(engine: Engine, script: Path, criu: str | None = None, **popen: Any) -> subprocess.Popen[bytes]:
    """Restore with an environment in which there is nothing of ours but criu."""
    criu = criu or shlex.join(criu_of(engine.variant).command())
    environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "CRIU": criu}
    return engine.other_process([script], env=environment, **popen)
