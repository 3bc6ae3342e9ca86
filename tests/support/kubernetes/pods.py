"""What `test_pods.py` shares with other tests."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

from tests.support.kubernetes import images
from tests.support.kubernetes.deployment import STEPS, Tenant, losses

NewTenant = Callable[[str], Tenant]
_PEERS = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"team": "nlp"}}}
APART = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [_PEERS]}}


@cache
def undisturbed(ranks: int) -> dict[str, list[str]]:
    with tempfile.TemporaryDirectory() as out:
        rank = f"{sys.executable} tests/support/jobs/exchange.py --out {out} --steps {STEPS}"
        script = f"ip link set lo up; export WORLD_SIZE={ranks} MASTER_ADDR=127.0.0.1 MASTER_PORT=29500; "
        script += "".join(f"RANK={number} {rank} & " for number in range(ranks)) + "wait"
        subprocess.run(["unshare", "--net", "sh", "-c", script], cwd=images.CHECKOUT, check=True)
        assert len(losses(Path(out))["losses.0"]) > STEPS
        return losses(Path(out))


def node_of(pod: Any) -> str:
    return str(pod["spec"]["nodeName"])
