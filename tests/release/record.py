"""Writes golden/ by running the release: `.venv/bin/python -m tests.release.record`, as root.

Run it after extending the scenario. Never edit the golden files to make a test pass.
"""

from __future__ import annotations

import json
import re
import shutil
import socket
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tests.engine import Engine
from tests.release import GOLDEN, STAND_IN, scenario
from tests.release.installation import Command, Installation, build_release, surface_of

CONFIG = f"""\
state_dir: {STAND_IN}/state
repository: {STAND_IN}/repository
passphrase_file: ""
key_file: ""
cluster: {STAND_IN}/cluster.json
max_pause: 1.5m
threads: 3
limit_memory: 512MiB
compression: small
keep_operations: 50
keep_operations_for: 30d
criu_log_level: 3
"""


def write(name: str, document: Any) -> None:
    (GOLDEN / f"{name}.json").write_text(json.dumps(document, indent=1, sort_keys=True) + "\n")


def record_life(cw: Command, job: str, *where: str) -> None:
    documents = scenario.live(cw, job, *where)
    write(job, {step: sorted(set(scenario.shape(document))) for step, document in documents.items()})
    state = cw.engine.state
    for path in (*state.rglob("*.json"), *state.rglob("output.log")):
        text = path.read_text().replace(str(cw.engine.folder), STAND_IN)
        text = text.replace(json.dumps(socket.gethostname()), '"host"')
        text = re.sub(r'"boot": "[^"]*"', '"boot": "00000000-0000-0000-0000-000000000000"', text)
        text = re.sub(r'/[^" ]*/test\d+/', f"{STAND_IN}/lab/", text)
        copy = GOLDEN / "state" / path.relative_to(state)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(text)


def main() -> None:
    with ExitStack() as stack:

        def folder() -> Path:
            return Path(stack.enter_context(tempfile.TemporaryDirectory()))

        python = Installation(folder(), build_release(folder())).python

        def fresh() -> Command:
            cw = Command(python, Engine(folder()))
            stack.callback(cw.engine.clean_up)
            cw.new_repository()
            return cw

        shutil.rmtree(GOLDEN, ignore_errors=True)
        GOLDEN.mkdir()
        (GOLDEN / "config.yaml").write_text(CONFIG)
        for name, part in surface_of(python).items():
            write(name, part)
        record_life(fresh(), "local")
        with (cw := fresh()).lab():
            record_life(cw, "nodes", *scenario.NODES)
        write("state-as-read", scenario.read_golden_state(fresh()))
        write("config-as-read", scenario.settings_of_a_take(fresh()))


if __name__ == "__main__":
    main()
