"""Takes a golden snapshot in today's format, as root, from the project's folder:

python -m tests.root.golden.make NAME [--encrypt | --large | --upgrade] [--history]
    [--temporary | --container [--at-rest] [--volume]]

NAME may be an absolute path. The key of an encrypted one is put beside it.
--upgrade makes the repository large before the last take, so with --history it has snapshots of both kinds.
"""

from __future__ import annotations

import os
import platform
import shutil
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

from cw_snapshot.cli.main import run
from cw_snapshot.snapshot.containers import namespaces
from cw_snapshot.snapshot.files.container.areas import WRAPPED_POD_MOUNT
from cw_snapshot.snapshot.files.container.volumes.marks import declare_volumes
from cw_snapshot.snapshot.files.container.volumes.rules import VolumeKind
from cw_snapshot.snapshot.images.metadata import platform_info
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.storage.catalog.bad_marks import mark_bad
from cw_snapshot.storage.catalog.repository import Repository
from tests.support.containers.runtimes import Podman
from tests.support.engine import Engine

GOLDEN = Path(__file__).parent
PLACE = Path("/var/tmp/cw-snapshot-golden")
"""Where the job was, and has to be again: paths are in the images."""
JOB = "count"
LEAST_LINES = 50
"""The job had counted so far, at least, when it was taken."""
WRITTEN = ("note", "dev/shm/note")
"""Files that its container had written. Each holds its own name."""
MODEL = "model"
"""With --at-rest, its container had also written this file, which has a stream of its own."""
VOLUME = "scratch"
"""With --volume, it is a wrapped pod, and has written `model_files` into an ephemeral volume there."""
TEMPORARY = PLACE / "tmp"
"""With --temporary, this is the job's TMPDIR, and has `model_files`."""


def model_content() -> bytes:
    """Zeros cost the repository nothing."""
    return b"first" + bytes(17 << 20) + b"last"


def model_files() -> dict[str, bytes]:
    """Files that a take streams before its pause: one in a stream of its own, and one in a shared stream."""
    return {MODEL: model_content(), f"{MODEL}.txt": MODEL.encode()}


def _write_model_files(folder: Path) -> None:
    for name, content in model_files().items():
        (folder / name).write_bytes(content)


def put_program(folder: Path = PLACE) -> None:
    """Its mode is compared, and git keeps only a part of it."""
    folder.mkdir()
    shutil.copyfile(GOLDEN / JOB, folder / JOB)
    (folder / JOB).chmod(0o755)


def bare_container(podman: Podman) -> dict[str, Any]:
    """How to run a container whose root is an overlay on nothing but the program."""
    put_program(root := podman.folder / "bare")
    return {"image": f"{root}:O", "options": ["--cap-drop=all", "--hostname=golden", "--rootfs"]}


def pod_volumes(podman: Podman) -> list[str]:
    """The mounts of a wrapped pod whose volume is empty."""
    for name in ("wrapper", VOLUME):
        (podman.folder / name).mkdir()
    return [f"{podman.folder}/wrapper:{WRAPPED_POD_MOUNT}:ro", f"{podman.folder}/{VOLUME}:/{VOLUME}"]


def _start_contained(podman: Podman, *, at_rest: bool, volume: bool) -> list[str]:
    """Returns the options that name it for a take."""
    box = podman.run([f"/{JOB}"], volumes=pod_volumes(podman) if volume else (), **bare_container(podman))
    root = Path(f"/proc/{box.pid}/root")
    for name in WRITTEN:
        (root / name).write_text(name)
    if at_rest:
        _write_model_files(root)
    if volume:
        declare_volumes(ContainerRoot(box.pid), {f"/{VOLUME}": VolumeKind.POD})
        _write_model_files(root / VOLUME)
    box.await_log(f"{LEAST_LINES}\n")
    return ["--container", box.name]


def key_of(name: str) -> Path:
    """The key file of an encrypted one; there is none for others."""
    return GOLDEN / f"{name}.key"


def _take(*options: str) -> int:
    with patch.object(sys, "argv", ["cw-snapshot", "take", JOB, *options]):
        return run()


def _make_history(engine: Engine) -> None:
    """Earlier snapshots of the job: one is named and pinned, and one is marked as bad."""
    assert _take("--name", "first") == _take() == 0
    engine.ok("pin", "first")
    repository = Repository.open(engine.repository)
    mark_bad(repository, repository.find(f"latest:{JOB}"))


def main(
    name: str,
    *,
    encrypt: bool,
    contained: bool,
    history: bool,
    large: bool,
    upgrade: bool,
    at_rest: bool,
    volume: bool,
    temporary: bool,
) -> int:
    put_program()
    engine, runtimes, where = Engine(PLACE), ExitStack(), []
    if encrypt:
        shutil.copyfile(engine.encrypt(), key_of(name))
    elif large:
        shutil.rmtree(engine.repository)
        engine.ok("repo", "init", "--large")
    try:
        if contained:
            where = _start_contained(runtimes.enter_context(Podman()), at_rest=at_rest, volume=volume)
        else:
            # No environment, and no limit that another kernel may find too high.
            variables = [f"TMPDIR={TEMPORARY}"] if temporary else []
            engine.job(JOB, ["prlimit", "--nofile=1024", "env", "-i", *variables, PLACE / JOB])
            if temporary:
                engine.wait_lines(JOB, 1)  # only what is made after its start is the job's
                TEMPORARY.mkdir()
                _write_model_files(TEMPORARY)
            engine.wait_lines(JOB, LEAST_LINES)
        with (
            patch.dict(os.environ, engine.environment),
            patch.object(platform, "node", lambda: "golden"),
            # It uses none but those that every processor has.
            patch.object(platform_info, "cpu_instructions", frozenset),
            patch.object(namespaces, "running_in_container", bool),
        ):
            if history:
                _make_history(engine)
            if upgrade:
                engine.ok("repo", "upgrade")
            code = _take("--stop", *where)
        if code == 0:
            shutil.copytree(engine.repository, GOLDEN / name)
        return code
    finally:
        runtimes.close()
        engine.clean_up()
        shutil.rmtree(PLACE)


if __name__ == "__main__":
    names = ("encrypt", "history", "large", "upgrade", "at-rest", "volume", "temporary")
    flags = {name.replace("-", "_"): f"--{name}" in sys.argv[2:] for name in names}
    sys.exit(main(sys.argv[1], contained="--container" in sys.argv[2:], **flags))
