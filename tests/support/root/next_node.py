"""What `test_next_node.py` shares with other tests."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support.engine import Engine, eventually

WAITS = """
print("ready", flush=True)
while not os.path.exists("go"): time.sleep(0.02)
"""


def start(engine: Engine, folder: Path, before: str, after: str) -> None:
    code = f"import mmap, os, time\n{before}{WAITS}{after}"
    engine.job("job", [sys.executable, "-c", code], cwd=folder)
    eventually("it is ready", lambda: engine.log("job") == ["ready"])


def result(engine: Engine, folder: Path) -> list[str]:
    (folder / "go").touch()
    assert engine.run("wait", "job").code == 0, engine.log("job")
    return engine.log("job")[1:]
