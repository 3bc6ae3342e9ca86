"""Policy runners on several machines of one cluster, and the webhook that they tell."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

from tests.support.engine import Engine, eventually
from tests.support.lab.cluster import Cluster

POLICY = """\
version: 1
policies:
  - name: p
    selector: {{job_id: train}}
    max_pause: 60s
    notify: {{webhook: "http://127.0.0.1:{port}/"}}
"""


class Runners:
    """Each has a state directory of its own, and the engine's repository and cluster file."""

    def __init__(self, engine: Engine, *fields: str) -> None:
        self.engine, self.folder = engine, engine.folder / "runners"
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.events: list[Any] = []
        self._logs: dict[str, Path] = {}
        self._orphans: list[int] = []
        events = self.events

        class Webhook(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                with suppress(OSError, ValueError):  # the sender may have been killed
                    events.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
                    self.send_response(200)
                    self.end_headers()

            def log_message(self, *_: Any) -> None:
                pass

        self._server = HTTPServer(("127.0.0.1", 0), Webhook)
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        self.folder.mkdir()
        self.file = self.folder / "policy.yaml"
        self.file.touch(mode=0o600)
        self.file.write_text(
            POLICY.format(port=self._server.server_port) + "".join(f"    {field}\n" for field in fields)
        )

    def start(self, name: str) -> None:
        self._logs[name] = self.folder / f"{len(list(self.folder.glob('*.log'))):03}-{name}.log"
        environment = {**self.engine.environment, "CW_SNAPSHOT_STATE_DIR": str(self.folder / name)}
        with self._logs[name].open("w") as log:
            words = ("policy", "run", self.file, "--metrics-file", self.folder / f"{name}.prom")
            self.processes[name] = self.engine.start(*words, stderr=log, env=environment)

    def log(self, name: str | None = None) -> str:
        """Of the runner that was last started under a name, or of all that there have been."""
        paths = [self._logs[name]] if name else sorted(self.folder.glob("*.log"))
        return "".join(path.read_text() for path in paths)

    def metrics(self, name: str) -> str:
        path = self.folder / f"{name}.prom"
        return path.read_text() if path.exists() else ""

    def says(self, text: str, name: str | None = None) -> None:
        eventually(text, lambda: text in self.log(name), 120, 0.1)

    def leads(self, name: str) -> bool:
        return re.findall(r"^(this|another) runner leads", self.log(name), re.MULTILINE)[-1:] == ["this"]

    def leader(self, besides: str = "") -> str:
        def find() -> str:
            return next((name for name in self.processes if name != besides and self.leads(name)), "")

        return str(eventually("a runner leads", find, 120, 0.1))

    def healed(self) -> list[Any]:
        return [event for event in self.events if event["event"] == "healed"]

    def commands(self, name: str) -> list[int]:
        """The process groups of what a runner has started."""
        found = []
        for path in Path(f"/proc/{self.processes[name].pid}/task").glob("*/children"):
            with suppress(OSError):
                found += map(int, path.read_text().split())
        return found

    def runs_command(self, name: str, word: str) -> bool:
        for pid in self.commands(name):
            with suppress(OSError):
                if word in Path(f"/proc/{pid}/cmdline").read_text().split("\0"):
                    return True
        return False

    def signal(self, name: str, number: int, *, commands: bool = False) -> None:
        self.processes[name].send_signal(signal.SIGSTOP)
        for group in self.commands(name) if commands else ():
            with suppress(ProcessLookupError):
                os.killpg(group, number)
        self.processes[name].send_signal(number)

    def kill(self, name: str, *, commands: bool = False) -> None:
        """:param commands: kill those too, as systemd or a power cut does."""
        self.processes[name].send_signal(signal.SIGSTOP)
        for pid in () if commands else self.commands(name):
            with suppress(ProcessLookupError):
                self._orphans.append(os.pidfd_open(pid))
        self.signal(name, signal.SIGKILL, commands=commands)
        self.processes.pop(name).wait()

    def close(self) -> None:
        for name in list(self.processes):
            self.kill(name, commands=True)
        for orphan in self._orphans:
            with suppress(ProcessLookupError):
                signal.pidfd_send_signal(orphan, signal.SIGKILL)
            os.close(orphan)
        self._server.shutdown()
        self._server.server_close()

    def assert_sound(self) -> None:
        assert not re.findall(r".*(?:Traceback|\(internal\)).*", self.log())


def keep_logs(cluster: Cluster, runners: Runners) -> Path:
    """Copy the logs and records of a failed test into a folder that outlives it, and return that."""
    kept = Path(tempfile.mkdtemp(prefix="cw-test-logs-"))
    (kept / "events.json").write_text(json.dumps(runners.events, indent=1))
    with suppress(OSError):
        shutil.copytree(cluster.out, kept / "out")
    for name, folder in (("lab", cluster.lab.folder), ("machines", cluster.engine.folder)):
        for parent, _, files in os.walk(folder):
            for path in (Path(parent, file) for file in files):
                if path.suffix in (".log", ".json", ".jsonl", ".prom"):
                    copy = kept / name / path.relative_to(folder)
                    copy.parent.mkdir(parents=True, exist_ok=True)
                    with suppress(OSError):
                        shutil.copyfile(path, copy)
    return kept
