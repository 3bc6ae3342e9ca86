"""A standby on containerd 2, with cgroup v2, a cgroup namespace, and the default AppArmor and seccomp."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from tests.emulated import machine
from tests.emulated.conftest import HERE
from tests.emulated.debian import KERNELS, output, own_package
from tests.support.emulated.kernels import MODULES
from tests.support.kubernetes import images
from tests.support.kubernetes.cluster import CHECKOUT, PROGRAMS

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(4000)]


def test_a_confined_job_is_saved_and_resumes_as_confined(tmp_path: Path) -> None:
    images.build(tmp_path / "images")
    apparmor = own_package("apparmor")
    # The machine can't store compiled modules.
    output(sys.executable, "-m", "compileall", "-q", *(CHECKOUT / "src/cw_snapshot").iterdir())
    variables = f"""
        export PATH={sys.prefix}/bin:{PROGRAMS}:{apparmor}/sbin:{apparmor}/usr/sbin:$PATH
        ARCHIVE={tmp_path}/images/training APPARMOR={apparmor}
    """
    printed = machine.run_on_our_files(
        KERNELS["x86_64-6.12"],
        variables + (HERE / "confined.sh").read_text(),
        tmp_path / "console",
        folders=[CHECKOUT, Path(sys.prefix), Path(sys.base_prefix), apparmor, tmp_path / "images"],
        modules=MODULES,
    )
    steps = re.findall(r"^step (\d+): (.*)$", printed, re.MULTILINE)
    assert [int(number) for number, _ in steps] == list(range(len(steps)))
    assert printed.count("goes on from") == 2
    assert {state for _, state in steps} == {
        "cri-containerd.apparmor.d (enforce), seccomp 2, cgroup 0::/, uid 1000"
    }
    assert 'apparmor="DENIED"' not in printed
