from __future__ import annotations

import subprocess
from pathlib import Path

from tests.criu_cow_c.conftest import SANITIZERS
from tests.support.build import compile_c


def test_nothing_is_touched_beyond_the_tables(tmp_path: Path) -> None:
    driver = Path(__file__).with_name("id_set_driver.c")
    subprocess.run([compile_c([driver], tmp_path / "driver", "-O2", *SANITIZERS)], check=True)
