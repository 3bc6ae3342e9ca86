"""What `test_healing.py` shares with other tests."""

from __future__ import annotations

import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from tests.support.engine import eventually
from tests.support.lab.cluster import Cluster

ONE_RANK = ("--nproc-per-node", "1")
POLICY = """\
version: 1
policies:
  - name: p
    selector: {job_id: train}
    schedule: {every: 1d}
    triggers: [on_signal]
    max_pause: 60s
"""


class Runner:
    selects, schedule = "train", "every: 1d"

    def __init__(self, cluster: Cluster) -> None:
        self.engine = cluster.engine
        self.file, self.log, self.metrics = (self.engine.folder / n for n in ("p.yaml", "p.log", "p.prom"))
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, *fields: str) -> None:
        policy = POLICY.replace("job_id: train", f"job_id: {self.selects}").replace(
            "every: 1d", self.schedule
        )
        self.file.write_text(policy + "".join(f"    {field}\n" for field in fields))
        self.file.chmod(0o600)
        with self.log.open("w") as log:
            words = ("policy", "run", self.file, "--metrics-file", self.metrics)
            self.process = self.engine.start(*words, stderr=log)

    def says(self, text: str, where: Path | None = None) -> None:
        path = where or self.log
        eventually(text, lambda: path.exists() and text in path.read_text(), 120, 0.1)

    def stop(self) -> None:
        if process := self.process:
            self.process = None
            process.terminate()
            try:
                assert process.wait(90) == 0
            finally:
                process.kill()
                print(self.log.read_text())
            assert not any(word in self.log.read_text() for word in ("Traceback", "(internal)"))

    def kill(self) -> None:
        """With its commands."""
        assert self.process is not None
        process, self.process = self.process, None
        commands = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        process.kill()
        for pid in commands:
            with suppress(ProcessLookupError):
                os.killpg(int(pid), signal.SIGKILL)
        process.wait()

    @property
    def job(self) -> ClusterJob:
        job = self.engine.store.cluster.find("train")
        assert job is not None
        return job

    @property
    def nodes(self) -> list[str]:
        return self.job.nodes
