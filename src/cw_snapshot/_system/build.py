"""Which build of cw-snapshot this is: its version, and the commit that it was made from.

It imports only the standard library, because CMakeLists.txt runs it to put the commit into a wheel.
"""

from __future__ import annotations

import os
import re
from functools import cache
from pathlib import Path
from typing import NamedTuple

UNKNOWN_COMMIT = "unknown"
CALLER_VERSION = "CWSNAP_CALLER_VERSION"
"""The variable in which the Python API tells its child process which version the caller has imported."""
_ARCHIVED_COMMIT = ".git-archive-commit"
"""The file at the project's top into which `git archive` writes the commit (see .gitattributes)."""
_COMMIT = re.compile(r"[0-9a-f]{40,64}")
_SHOWN_DIGITS = 12
_MOST_BYTES = 16 << 20
"""Enough for a packed-refs of 100,000 branches and tags."""


class Build(NamedTuple):
    version: str
    commit: str
    """The first 12 digits, or UNKNOWN_COMMIT."""

    def __str__(self) -> str:
        return f"{self.version} (commit {self.commit})" if self.commit else self.version


@cache
def this_build() -> Build:
    """Return the build that was on disk at the first call.

    A daemon calls this at its start, because after an upgrade it still runs the old code.
    """
    package = Path(__file__).resolve().parents[1]
    project = package.parents[1]
    commit_of_wheel = _read(package / "native/COMMIT")
    # An editable installation runs a checkout's files, which `git pull` changes without telling pip. But a
    # wheel may lie in another project's `src` too, after `pip install --target`.
    if not commit_of_wheel and package.parent.name == "src":
        declared = re.search(r'(?m)^version = "(.+)"', _read(project / "pyproject.toml"))
        if declared:
            return Build(declared[1], commit_of(project))

    from importlib.metadata import version  # slow to import

    return Build(version("cw-snapshot"), commit_of_wheel or UNKNOWN_COMMIT)


def commit_of(project: Path) -> str:
    """Return the commit of a checkout or of an unpacked `git archive`, whatever was edited since.

    This reads git's files and does not run git. A checkout's .git/config can make git start any program, and
    root would run it for whoever can write there. Only a commit's digits are ever returned.
    """
    commit = _read(project / _ARCHIVED_COMMIT)
    if not _COMMIT.fullmatch(commit):
        commit = _head(project / ".git")
    return commit[:_SHOWN_DIGITS] if _COMMIT.fullmatch(commit) else UNKNOWN_COMMIT


def _head(git: Path) -> str:
    """Return what HEAD refers to. gitrepository-layout(5) describes the files."""
    # In a worktree or a submodule, .git is a file that names the real folder.
    if not git.is_dir():
        git = git.parent / (_read(git).removeprefix("gitdir: ") or ".git")
    head = _read(git / "HEAD")
    if not head.startswith("ref: "):  # it is detached
        return head
    branch = head.removeprefix("ref: ")
    common = git / _read(git / "commondir")
    packed = re.search(rf"(?m)^(\w+) {re.escape(branch)}$", _read(common / "packed-refs"))
    # A branch's own file is newer than its line in packed-refs.
    return _read(common / branch) or (packed[1] if packed else "")


def _read(path: Path) -> str:
    """Return a regular file's text without the white space around it, or "" if there is none to read."""
    try:
        if not path.is_file():
            return ""
        # O_NONBLOCK: the file may have become a FIFO since.
        with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), errors="replace") as file:
            return file.read(_MOST_BYTES).strip()
    except OSError:
        return ""


if __name__ == "__main__":
    print(commit_of(Path(__file__).resolve().parents[3]))
