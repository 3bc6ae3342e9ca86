"""Finds the new paths of files in Kubernetes' ConfigMap, Secret and projected volumes, such as a script that
a shell holds open.

The kubelet keeps them in a folder named after the time it wrote them, behind the link `..data`
(pkg/volume/util/atomic_writer.go). The kernel reports the real path, which differs in every pod.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.records import absolute
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path

_DATED = r"\.\.\d{4}(?:_\d\d){5}\.\d+"
_PATH = re.compile(rf"(.*?)/{_DATED}(/.*|)", re.ASCII)


def new_paths(paths: Iterable[str], root: ContainerRoot) -> dict[str, str]:
    """Map each of `paths` that lies in a ConfigMap, Secret or projected volume to its path in this container.
    The kubelet names their real folder after the time, so it differs in every pod.
    """
    renamed = {}
    for path in paths:
        if not path.isprintable():  # criu's images hold UTF-8 only
            continue
        match = _PATH.fullmatch(path)
        if not match:
            continue
        volume, rest = match.groups()
        with suppress(OSError), open_path(volume, root) as folder:
            dated_folder = os.readlink("..data", dir_fd=folder.fd)
            if re.fullmatch(_DATED, dated_folder, re.ASCII):
                renamed[path] = f"{volume}/{dated_folder}{rest}"
    return renamed


def rename(folder: Path, paths: Mapping[str, str]) -> None:
    """Replace the paths of files in criu's images in `folder`. `paths` maps each path in the old pod's
    volumes to that in the new pod's.
    """
    if not paths:
        return
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    for entry in entries:
        new_path = paths.get(absolute(entry.reg.name))
        if new_path:
            entry.reg.name = new_path
    images.store(folder / "files.img", entries)
