"""Our walk ends where the kernel's does, unless it meets a link that others could have made."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from itertools import product
from pathlib import Path

import pytest

from cw_snapshot.snapshot.kernel.access.trusted_paths import ForeignLinkError, open_path, stat_path


def end_of(stat: Callable[[str], os.stat_result], path: str) -> int | str:
    try:
        return stat(path).st_ino
    except OSError as error:
        return errno.errorcode[error.errno]


def test_as_the_kernel(tmp_path: Path) -> None:
    (tmp_path / "a" / "a").mkdir(parents=True)
    links = {"down": "a/a", "top": tmp_path, "loop": "loop", "up": "../a", "dead": "nowhere"}
    for folder, (name, target) in product((tmp_path, tmp_path / "a"), links.items()):
        folder.chmod(0o755)
        (folder / name).symlink_to(target)
    for names in product(("a", "..", ".", "", *links), repeat=3):
        path = "/".join((str(tmp_path), *names))
        assert end_of(stat_path, path) == end_of(os.stat, path), path


def test_a_link_that_others_could_replace(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("/")
    tmp_path.chmod(0o1777)
    assert stat_path(tmp_path / "link").st_ino == Path("/").stat().st_ino
    tmp_path.chmod(0o775)
    with pytest.raises(ForeignLinkError, match="others can write"):
        stat_path(tmp_path / "link" / "etc")


def test_nothing_leads_out_of_the_root(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("/../..")
    with open_path("/../link/made", tmp_path, make=0o755) as made:
        assert made.path.samefile(tmp_path / "made")
