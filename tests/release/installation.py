"""A release in a virtual environment of its own, which borrows our dependencies and our criu."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import venv
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

from cw_snapshot.lab import labs
from tests.support.build import cached_below
from tests.support.engine import Engine
from tests.support.prefork import forked
from tests.support.release.history import unpack_commit

TODAY = Path(sys.executable)
_ROOT = Path(__file__).parents[2]
_SITE = Path(sysconfig.get_path("platlib"))
_TOP_LEVEL_PARTS = ("cli", "coordinator", "errors", "lab", "same_step", "snapshot", "storage", "tensors")


def output_of(*words: str | Path, exits: int | None = 0, **options: Any) -> str:
    """:param exits: None for any status."""
    done = subprocess.run(words, capture_output=True, text=True, check=False, **options)
    assert exits in (done.returncode, None), f"{words}: exit {done.returncode}\n{done.stdout}\n{done.stderr}"
    return done.stdout


def program_output(python: Path, name: str, *words: str | Path, **options: Any) -> str:
    """Run a program of this folder with the cw-snapshot of an interpreter."""
    return output_of(python, "-I", Path(__file__).with_name(f"{name}.py"), *words, **options)


def surface_of(python: Path) -> Any:
    return json.loads(program_output(python, "surface"))


@dataclass(frozen=True)
class Command:
    """The cw-snapshot of an interpreter, in the folders of an engine."""

    python: Path
    engine: Engine

    def __call__(self, command: str, *words: str | Path, exits: int | None = 0) -> Any:
        """Run it with --json and return the document."""
        line = self._line(command, "--json", *words)
        if self.python == TODAY:
            line = forked(line)
        return json.loads(output_of(*line, exits=exits, env=self.engine.environment, cwd=self.engine.folder))

    def _line(self, command: str, *words: str | Path) -> list[str | Path]:
        return [self.python, "-I", "-m", "cw_snapshot.cli", *command.split(), *words]

    @contextmanager
    def running(self, command: str, *words: str | Path) -> Iterator[None]:
        """Run it in the background, and terminate it afterwards."""
        with subprocess.Popen(self._line(command, *words), env=self.engine.environment) as process:
            try:
                yield
            finally:
                process.terminate()

    def new_repository(self) -> None:
        """Replace the engine's empty repository with one that this version creates."""
        shutil.rmtree(self.engine.repository)
        self("repo init")

    @contextmanager
    def lab(self, *options: str, nodes: int = 2, counted_by: str = "--node-count") -> Iterator[labs.Lab]:
        """Nodes whose agents are of this version.

        :param counted_by: `--nodes` for a release of 0.1.0.
        """
        name = f"test{os.getpid()}"
        self(
            "lab up", "--lab", name, counted_by, str(nodes), counted_by.replace("node", "nic"), "1", *options
        )
        try:
            self.engine.environment["CW_SNAPSHOT_CLUSTER"] = str(labs.find(name).cluster_file)
            yield labs.find(name)
        finally:
            self.engine.environment.pop("CW_SNAPSHOT_CLUSTER", None)
            with suppress(labs.LabNotFoundError):
                labs.down(name)


def build_release(source: Path, commit: str, *, whole: bool = False) -> Path:
    """Unpack a release into an empty folder and build its native parts.

    Skips the test in a copy of the project that lacks the commit.

    :param whole: also build the parts for GPUs and NCCL's network.
    """
    unpack_commit(commit, source)
    for unused in () if whole else ("cuda_ckpt_c", "nccl_net_c", "native/nccl_net"):
        if (source / unused).exists():
            (source / unused / "CMakeLists.txt").write_text("")
    environment = {**os.environ, **cached_below(source), "PATH": f"{TODAY.parent}:{os.environ['PATH']}"}
    for step in ("-B build -G Ninja", "--build build -j 2", "--install build --prefix ."):
        output_of("cmake", *step.split(), cwd=source, env=environment)
    return source


class Installation:
    """Starts as the release that `build_release` left in `source`."""

    def __init__(self, prefix: Path, source: Path) -> None:
        venv.create(prefix, symlinks=True)
        self.python = prefix / "bin" / "python"
        site = prefix / _SITE.relative_to(sys.prefix)
        # Python ignores the .pth files of a folder added this way, and so our editable install.
        (site / "dependencies.pth").write_text(f"{_SITE}\n")
        # The tests' engine and sites look for the command and for these programs beside their interpreter.
        for borrowed in ("lib/cw-snapshot", "bin/etcd", "bin/etcdctl", "kubernetes"):
            (prefix / borrowed).symlink_to(Path(sys.prefix, borrowed))
        command = self.python.with_name("cw-snapshot")
        command.write_text(f'#!/bin/sh\nexec "{self.python}" -I -m cw_snapshot.cli "$@"\n')
        command.chmod(0o755)
        self._package = site / "cw_snapshot"
        self._install(source, source)

    def uninstall(self) -> None:
        # A running agent may write bytecode into the folder meanwhile, which would fail its removal.
        removed = Path(mkdtemp(dir=self._package.parent), "removed")
        shutil.rmtree(self._package.rename(removed).parent, ignore_errors=True)

    def upgrade(self) -> None:
        """Delete the package and put today's at its path, as pip does."""
        self.uninstall()
        self._install(_ROOT, _SITE)

    def _install(self, source: Path, built: Path) -> None:
        shutil.copytree(built / "cw_snapshot" / "native", self._package / "native")
        for part in _parts_of(source):
            (self._package / part.name).symlink_to(part)
        # Without metadata of its own, a release would find ours among the dependencies, and tell our version.
        metadata = self._package.with_name("cw_snapshot.dist-info")
        metadata.mkdir(exist_ok=True)
        (metadata / "METADATA").write_text(f"Name: cw-snapshot\nVersion: {version_of(source)}\n")
        used = output_of(self.python, "-I", "-c", "import cw_snapshot.cli as c; print(c.__file__, end='')")
        assert Path(used).resolve().is_relative_to(source.resolve())


def version_of(source: Path) -> str:
    """Return the version that a checkout of any release declares."""
    return tomllib.loads((source / "pyproject.toml").read_text())["project"]["version"]


def _parts_of(source: Path) -> list[Path]:
    """Return the modules and folders of the package in a checkout of any release."""
    if (source / "src").exists():
        parts = list(source.glob("src/cw_snapshot/*"))
    else:  # up to 56b7c01c, most stood at the top level
        parts = [*source.glob("api/cw_snapshot/*"), *(source / name for name in _TOP_LEVEL_PARTS)]
    return [part for part in parts if part.exists() and part.name != "__pycache__"]
