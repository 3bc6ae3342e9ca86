from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.storage_c.programs import sanitized


@pytest.mark.slow_cases("decode", "encode", "gather", "planes")
@pytest.mark.parametrize("name", ["planes", "cipher", "encode", "gather", "decode"])
def test_nothing_is_touched_beyond_the_data(name: str, tmp_path: Path) -> None:
    """With vector instructions, as it is installed."""
    driver = Path(__file__).with_name(f"{name}_driver.c")
    subprocess.run([sanitized(driver, tmp_path)], check=True)
