"""Stand-ins for the controllers of JobSet, TrainJob, LeaderWorkerSet, MPIJob, Volcano's Job, and the kinds of
Kubeflow's training operator.

Neither Debian nor conda-forge has the real ones. Each module names the release that it follows, and what it
leaves out. None validates its objects or records Events.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.kubernetes.cluster import Kubernetes, until
from tests.support.kubernetes.controllers import kinds, webhook

READY = "the controllers are ready"


@contextmanager
def running_controllers(cluster: Kubernetes) -> Iterator[None]:
    """Define the custom kinds, and run their controllers. The definitions and objects stay afterwards.

    Each write and each refusal is logged in stand-in-controllers.log, in the cluster's folder.
    """
    definitions = [kinds.definition(kind) for kind in kinds.CUSTOM]
    cluster.apply(*definitions)
    log = cluster.folder / "stand-in-controllers.log"
    program = [sys.executable, "-m", __name__, str(cluster.folder)]
    with log.open("w") as output:
        process = subprocess.Popen(
            [*cluster.enter, "setpriv", "--pdeathsig=KILL", *program],
            cwd=Path(__file__).parents[4],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )

    def is_ready() -> bool:
        assert process.poll() is None, log.read_text()[-4000:]
        return READY in log.read_text()

    try:
        until(f"{READY} ({log})", is_ready)
        yield
        assert is_ready()
    finally:
        process.kill()
        process.wait()
        cluster.run("delete", "mutatingwebhookconfiguration", webhook.NAME)
