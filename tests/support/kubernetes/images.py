"""The cluster's images, made of this machine's files."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cw_snapshot._system.build import this_build
from tests.support.kubernetes.cluster import CHECKOUT, PAUSE

RELEASED = os.environ.get("AGENT_IMAGE")
TAG = this_build().version
AGENT = f"localhost/cw-snapshot:{TAG}"
WITH_ENTRY_POINT = "localhost/entry-point:1"
"""Prints each of its arguments, which are by default the word `default`."""
AGENT_MOUNTS = [] if RELEASED else sorted({"/usr", sys.base_prefix, str(CHECKOUT)})
"""Without a release, the agent's image is empty and gets these folders from the node."""


def _output(*words: str | Path) -> str:
    return subprocess.check_output(words, text=True).strip()


@contextmanager
def image(
    archive: Path, name: str, *entrypoint: str, more_path: str = "", arguments: tuple[str, ...] = ()
) -> Iterator[Path]:
    """Yields a root to fill, and packs it as `docker save` does."""
    with tempfile.TemporaryDirectory() as temporary:
        work, root = Path(temporary), Path(temporary, "root")
        for folder in ("bin", "sbin", "lib", "lib64"):
            (root / "usr" / folder).mkdir(parents=True)
            (root / folder).symlink_to(f"usr/{folder}")
        for folder in ("tmp", "etc"):
            (root / folder).mkdir()
        (root / "tmp").chmod(0o1777)
        (root / "etc/passwd").write_text("root:x:0:0:root:/root:/bin/sh\n")
        yield root
        _output("tar", "-C", root, "-cf", work / "layer", ".")
        digest = hashlib.sha256((work / "layer").read_bytes()).hexdigest()
        config = {
            "architecture": _output("dpkg", "--print-architecture"),
            "os": "linux",
            "config": {
                "Entrypoint": entrypoint,
                "Cmd": arguments,
                "Env": [f"PATH=/usr/sbin:/usr/bin{more_path}"],
            },
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        }
        (work / "config").write_text(json.dumps(config))
        manifest = {"Config": "config", "RepoTags": [name], "Layers": ["layer"]}
        (work / "manifest.json").write_text(json.dumps([manifest]))
        _output("tar", "-C", work, "-cf", archive, "layer", "config", "manifest.json")


def _install(root: Path, *programs: str | Path) -> None:
    """Copy programs and their libraries."""
    for file in {*map(str, programs), *re.findall(r"(/\S+) \(0x", _output("ldd", *programs))}:
        (root / file[1:]).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(file, root / file[1:])


def build(folder: Path) -> None:
    folder.mkdir()
    with image(folder / "pause", PAUSE, "sleep", "infinity") as root:
        _install(root, "/usr/bin/sleep")
    with image(folder / "training", "localhost/training:1") as root:
        library = _output("/usr/bin/python3", "-c", "import sysconfig; print(sysconfig.get_path('stdlib'))")
        shutil.copytree(library, root / library[1:], ignore=shutil.ignore_patterns("config-*", "test"))
        tools = [f"/usr/bin/{name}" for name in ("python3", "sh", "sleep")]
        _install(root, *tools, *Path(library).glob("lib-dynload/*.so"))
        shutil.copy(CHECKOUT / "tests/support/jobs/exchange.py", root)
    with image(folder / "entry", WITH_ENTRY_POINT, "printf", "[%s]\n", arguments=("default",)) as root:
        _install(root, "/usr/bin/printf")
    if RELEASED:
        (folder / "agent").symlink_to(Path(RELEASED).absolute())
    else:
        build_agent(folder / "agent", AGENT, Path(sys.prefix))


def build_agent(archive: Path, name: str, prefix: Path) -> None:
    """Make an empty image that runs the cw-snapshot of a virtual environment, which pods must mount."""
    with image(archive, name, f"{prefix}/bin/cw-snapshot", more_path=f":{prefix}/bin"):
        pass
