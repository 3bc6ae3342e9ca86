"""The release bundle on other kernels and on aarch64. `scripts/emulated` installs what these tests need."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest

from tests.emulated import machine
from tests.emulated.debian import KERNELS, output

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]

HERE = Path(__file__).parent
MODULES = (
    "nf_tables",
    "unix_diag",
    "tcp_diag",
    "udp_diag",
    "raw_diag",
    "netlink_diag",
    "af_packet_diag",
    "veth",
    "tun",
)

WITH_SVE = """
/opt/cw-snapshot/libexec/python3 /kill_criu.py $(pidof job | xargs -n 1 | sort -n | head -n 1)
prove 3
cw repo export latest:proof exported || true
"""
WITH_RSEQ = """
kill_job
setsid /usr/bin/job >/dev/null 2>&1 &
prove 1
cw take --pid $! || echo "exit code $?"
prove 2
"""

Files = Callable[[str], dict[str, Path]]


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Files:
    """The bundle and the job for an architecture. BUNDLES names a folder with bundles that exist already."""

    @cache
    def make(arch: str) -> dict[str, Path]:
        folder = tmp_path_factory.mktemp(arch)
        if not (given := os.environ.get("BUNDLES")):
            output(
                HERE.parents[1] / "scripts/release",
                "--fast",
                "--arch",
                arch,
                "--only",
                "bundle",
                "--out",
                folder,
            )
        (archive,) = Path(given or folder).glob(f"cw-snapshot-*-linux-{arch}.tar.zst")
        (folder / "bundle").mkdir()
        output("tar", "-xf", archive, "--strip-components=1", "-C", folder / "bundle")
        protection = ["-mbranch-protection=standard"] if arch == "aarch64" else []
        output(f"{arch}-linux-gnu-gcc", "-O2", "-pthread", *protection, HERE / "job.c", "-o", folder / "job")
        return {
            "/opt/cw-snapshot": folder / "bundle",
            "/usr/bin/job": folder / "job",
            "/kill_criu.py": HERE / "kill_criu.py",
        }

    return make


@pytest.mark.parametrize("name", KERNELS)
def test_run_take_kill_restore(name: str, files: Files, tmp_path: Path) -> None:
    kernel, old, arm = KERNELS[name], name.endswith("5.10"), name.startswith("aarch64")
    script = (HERE / "round.sh").read_text() + WITH_RSEQ * old + WITH_SVE * arm
    printed = machine.run(
        kernel,
        script,
        tmp_path / "console",
        modules=MODULES,
        packages=["util-linux"],
        files=files(kernel.arch),
    )
    assert "no shadow could be made" not in printed
    assert ("jobs that use restartable sequences" in printed) == old
    assert ("kernel has PAGEMAP_SCAN" in printed) == ("6.12" in name)
    assert ("criu would lose the SVE registers" in printed) == arm
    if old:
        assert "glibc uses restartable sequences" in printed
        assert "exit code 3" in printed
