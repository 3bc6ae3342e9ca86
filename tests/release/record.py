"""Records the newest release by running it: `.venv/bin/python -m tests.release.record [PART...]`, as root.

What it stores goes into golden/COMMIT, and what it offers replaces the files in offered/.
After extending a part, name it, and the others stay as they are.
The parts `chart` and `pods` need `scripts/kubernetes --install` first, and `slurm`
needs `scripts/setup-slurm`.
Never edit these files to make a test pass.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

from tests.release import NEWEST, OFFERED, STAND_IN, chart, saves, scenario, store
from tests.release.installation import (
    TODAY,
    Command,
    Installation,
    build_release,
    output_of,
    program_output,
    surface_of,
    version_of,
)
from tests.support.engine import Engine
from tests.support.etcd import EmptyEtcd, running_etcd
from tests.support.kubernetes.cluster import PROGRAMS

STORED = NEWEST.folder


def write(folder: Path, name: str, document: Any) -> None:
    (folder / f"{name}.json").write_text(json.dumps(document, indent=1, sort_keys=True) + "\n")


def anonymous(text: str, engine: Engine) -> str:
    """Return JSON without what names this machine."""
    text = text.replace(str(engine.folder), STAND_IN)
    text = re.sub(f'"{re.escape(socket.gethostname())}(?="|, pid)', '"host', text)
    text = re.sub(r'("boot": ?)"[^"]*"', r'\1"00000000-0000-0000-0000-000000000000"', text)
    return re.sub(r'/[^" ]*/test\d+/', f"{STAND_IN}/lab/", text)


def keep_state(engine: Engine) -> None:
    """Add a state folder to the golden one."""
    patterns = ("**/*.json*", "**/output.log", "running/**/*")
    for path in filter(Path.is_file, (path for one in patterns for path in engine.state.glob(one))):
        copy = STORED / "state" / path.relative_to(engine.state)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(anonymous(path.read_text(), engine))


class Recording:
    """Runs a release that `build_release` has left in `source`. `PARTS` lists what it can record."""

    def __init__(self, source: Path, stack: ExitStack) -> None:
        self._source = source
        self._stack = stack
        self._python = Installation(self._folder(), source).python

    def _folder(self) -> Path:
        return Path(self._stack.enter_context(tempfile.TemporaryDirectory()))

    def _fresh(self) -> Command:
        cw = Command(self._python, Engine(self._folder()))
        self._stack.callback(cw.engine.clean_up)
        cw.engine.environment["PATH"] += f":{TODAY.parent}"  # for etcd
        cw.new_repository()
        return cw

    def surface(self) -> None:
        for name, part in surface_of(self._python).items():
            if name != "words":
                write(OFFERED, name, part)

    def metrics(self) -> None:
        write(OFFERED, "metrics", scenario.metric_facts(self._python, self._source))

    def chart(self) -> None:
        write(OFFERED, "chart", chart.value_facts(self._source))
        write(OFFERED, "chart-effects", chart.value_effects(PROGRAMS / "helm", self._source))

    def documents(self) -> None:
        self._emptied("state")
        for table in (scenario.ON_ONE_MACHINE, scenario.IN_A_LAB):
            keep_state(self._run_scenarios(table).engine)
        write(STORED, "state-as-read", scenario.read_golden_state(self._fresh(), NEWEST))
        write(STORED, "config-as-read", scenario.settings_of_a_take(self._fresh()))

    def diagnostics(self) -> None:
        self._run_scenarios(scenario.SLOW)

    def tensors(self) -> None:
        folder = self._emptied("tensors")
        cw = self._fresh()
        cw("repo init", "--repo", folder / "repository")
        write(OFFERED, "torch", json.loads(program_output(self._python, "training", "write", folder)))
        program_output(self._python, "training", "read", shutil.copytree(folder, self._folder() / "copy"))

    def trainers(self) -> None:
        folder = self._emptied("trainers")
        folder.mkdir()
        program_output(self._python, "trainers", "write", cwd=folder)
        program_output(self._python, "trainers", "read", cwd=shutil.copytree(folder, self._folder() / "copy"))

    def repository(self) -> None:
        """Follows `tensors`."""
        self._take_snapshots("repository", "--history")
        write(STORED, "repositories-as-read", scenario.read_repositories(self._fresh(), NEWEST))

    def large(self) -> None:
        self._take_snapshots("large", "--history", "--large")

    def upgraded(self) -> None:
        self._take_snapshots("upgraded", "--history", "--upgrade")

    def files(self) -> None:
        self._emptied("files").mkdir()
        self._take_snapshots("files/temporary", "--temporary")
        self._take_snapshots("files/pod", "--container", "--at-rest", "--volume")

    def saves(self) -> None:
        saves.record(self._python, self._source, self._emptied("saves"))

    def outcomes(self) -> None:
        write(STORED, "outcomes", json.loads(program_output(self._python, "outcomes", self._folder())))

    def slurm(self) -> None:
        self._run_scheduler("slurm")

    def pods(self) -> None:
        self._run_scheduler("pods")

    def _run_scheduler(self, name: str) -> None:
        """Run jobs under a real scheduler, and then ask the release about the records that they have left."""
        folder = self._emptied(name)
        folder.mkdir()
        # They import the release's own tests/support, whose site fits its scripts, its chart and its modules.
        environment = {**os.environ, "PYTHONPATH": str(self._source)}
        for step in ("run", "answers"):
            program = Path(__file__).with_name("schedulers") / f"{name}_{step}.py"
            output_of(self._python, "-P", program, folder, env=environment, cwd=self._source)

    def _take_snapshots(self, name: str, *options: str) -> None:
        output_of(self._python, "-m", "tests.root.golden.make", self._emptied(name), *options)

    def store(self) -> None:
        cw = self._fresh()
        values = {key: anonymous(value, cw.engine) for key, value in sorted(store.fill(cw).items())}
        write(STORED, "etcd", values)
        program = self._source / "tests/release/config_maps.py"
        config_maps = output_of(self._python, "-I", program, input=json.dumps(store.documents(values)))
        write(STORED, "config-maps", json.loads(config_maps))
        with running_etcd(self._folder()) as server:
            as_read = store.read(self._fresh(), EmptyEtcd.on(server, self._folder()), values)
        write(STORED, "etcd-as-read", as_read)

    def _emptied(self, name: str) -> Path:
        shutil.rmtree(STORED / name, ignore_errors=True)
        return STORED / name

    def _run_scenarios(self, table: dict[str, Any]) -> Command:
        cw = self._fresh()
        with nullcontext() if table is scenario.ON_ONE_MACHINE else cw.lab(nodes=3):
            for name, run in table.items():
                shapes = {step: sorted(set(scenario.shape(document))) for step, document in run(cw).items()}
                write(OFFERED, name, shapes)
        return cw


PARTS = ("surface", "metrics", "chart", "documents", "diagnostics", "tensors", "repository", "store")
PARTS += ("trainers", "large", "upgraded", "files", "saves", "outcomes", "slurm", "pods")


def record(parts: Sequence[str]) -> None:
    with ExitStack() as stack:
        source = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        recording = Recording(build_release(source, NEWEST.commit, whole=True), stack)
        assert version_of(source) == NEWEST.version
        # A job's record keeps the paths that its variables mention, and those would be this machine's.
        stack.enter_context(
            mock.patch.dict(os.environ, {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}, clear=True)
        )
        for folder in (STORED, OFFERED):
            folder.mkdir(exist_ok=True)
        for part in parts:
            getattr(recording, part)()
    project = os.fsencode(Path(__file__).parents[2])
    written = filter(Path.is_file, (*STORED.rglob("*"), *OFFERED.iterdir()))
    assert not [path for path in written if project in path.read_bytes()], "these name this machine"


if __name__ == "__main__":
    record(sys.argv[1:] or PARTS)
