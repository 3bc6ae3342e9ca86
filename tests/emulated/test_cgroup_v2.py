"""Takes and restores under the limits of cgroup v2, on a kernel that has no other version mounted."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.emulated import machine
from tests.emulated.conftest import HERE, Files
from tests.emulated.debian import KERNELS, output
from tests.support.emulated.kernels import MODULES

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]


def test_containers_with_limits(files: Files, tmp_path: Path) -> None:
    output("x86_64-linux-gnu-gcc", "-O2", "-static", HERE / "writer.c", "-o", tmp_path / "writer")
    printed = machine.run(
        KERNELS["x86_64-6.12"],
        (HERE / "limits.sh").read_text(),
        tmp_path / "console",
        modules=[*MODULES, "overlay"],
        packages=["util-linux", "podman", "crun"],
        files=files("x86_64") | {"/image/writer": tmp_path / "writer"},
    )
    assert "nsdelegate" in printed
    assert "could not be forked for copy-on-write" not in printed
