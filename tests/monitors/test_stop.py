"""A monitor that starts between the last look and SIGSTOP."""

from __future__ import annotations

import os
import subprocess
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.snapshot.gpu.backend import GpuStepFailedError
from cw_snapshot.snapshot.gpu.monitors import TreeMonitors
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.native import native_dir
from tests.support import fake_gpu
from tests.support.monitors import programs

pytestmark = pytest.mark.root
LIMIT = timedelta(seconds=60)


@pytest.mark.parametrize("leaks", [False, True])
def test_it_alone_runs_until_it_has_closed_the_devices(tmp_path: Path, leaks: bool) -> None:
    programs.build(tmp_path)
    with fake_gpu.device(Path(f"/dev/nvidia-cw-late-{os.getpid()}")) as device:
        environment = {
            "LD_PRELOAD": str(native_dir() / "libcwnccl.so"),
            "LD_LIBRARY_PATH": str(tmp_path),
            "FAKE_CUDA_DEVICE": str(device),
            **({"FAKE_NVML_LEAKS": "1"} if leaks else {}),
        }
        command = ["/bin/sh", "-c", f"{tmp_path}/linked; :"]
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as shell:
            assert shell.stdout is not None and shell.stdout.readline()
            tree = trees.find(shell.pid, ())
            try:
                stopped = trees.stop(tree, LIMIT)
                monitor = stopped.members[1].pid
                if leaks:
                    with pytest.raises(GpuStepFailedError, match="checkpoint"):
                        TreeMonitors().after_stop(stopped, LIMIT, print)
                else:
                    assert TreeMonitors().after_stop(stopped, LIMIT, print) == stopped
                    assert set(procfs.thread_states(monitor).values()) == {"T"}
                    assert str(device) not in [one.target for one in procfs.descriptors(monitor)]
                assert procfs.read_stat(shell.pid).state == "T"
            finally:
                trees.kill(tree.members)
