"""The command's refusals. tests/kubernetes runs it in a real cluster."""

from __future__ import annotations

import subprocess
import sys


def test_it_mounts_no_writable_folder(tmp_path) -> None:
    folders = [f"--{name}-dir={tmp_path}" for name in ("standby", "read-only", "kubelet", "state")]
    words = [
        sys.executable,
        "-Im",
        "cw_snapshot.cli",
        "kubernetes-driver",
        "--node=n",
        "--namespace=a",
        *folders,
    ]
    in_pod = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": "0"}
    done = subprocess.run(words, env=in_pod, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "needs a read-only mount" in done.stderr
