"""The destination of a move opens only what the job's owner could."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import pytest

from tests.lab.conftest import MakeLab
from tests.support.engine import COUNTER, Engine, eventually
from tests.support.users import PYTHON

pytestmark = [pytest.mark.lab, pytest.mark.slow]


def test_a_move_does_not_open_a_closed_file(engine: Engine, make_lab: MakeLab) -> None:
    lab = make_lab(nodes=2, nics=1)
    engine.environment |= {"CW_SNAPSHOT_CLUSTER": str(lab.cluster_file), "CW_SNAPSHOT_MAX_PAUSE": "60s"}
    with tempfile.NamedTemporaryFile(prefix="cw-owners-", suffix=".log", dir="/var/tmp") as made:
        log = Path(made.name)
        os.chown(log, 1, 1)
        log.chmod(0o666)
        code = f"import os; log = os.open('{log}', os.O_WRONLY | os.O_APPEND); os.write(log, b'a')\n{COUNTER}"
        engine.job("job", [PYTHON, "-Sc", code], "--user", "nobody", "--nodes", "n1", cwd=Path("/"))
        eventually("it runs", log.read_text)
        log.chmod(0o644)
        move = ("migrate", "job", "--from", "n1", "--to", "n2")
        refused = engine.run(*move)
        assert refused.code == 4 and f"{log}: uid 65534 may not open it for writing" in refused.err, refused
        log.chmod(0o666)
        engine.ok(*move)
