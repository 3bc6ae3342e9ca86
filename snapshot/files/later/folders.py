"""Works out where a job may write, from its working folders, arguments and open files. No I/O."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import pairwise
from posixpath import dirname, join, normpath
from typing import Any, NotRequired, TypedDict

from cw_snapshot.snapshot.files.records import VOLATILE

VARIABLES_KEY = "path_variables"
"""The key in a tree's metadata for those of its variables that are paths."""
NOBODYS = ("/", "/dev", "/var/tmp", *VOLATILE)
"""Every program writes directly in these."""
OUTPUT_NAME = re.compile(
    r"(.*[-_./])?(out|output|save|dump|result|checkpoint|ckpt)s?([-_]?(dir|path|folder))?", re.IGNORECASE
)
"""A variable or a link that is taken to lead to its job's output."""
MOST_DEPTH = 5
"""How far below one of its folders a job is taken to write."""
_MOST_WORKING = 8
_MOST_PATHS = 256
_OUTPUT_OPTION = re.compile(r"(.*[-_.])?(out|output|save|dump)([-_]?(dir|path|folder))?", re.IGNORECASE)
_NO_PATH = re.compile(r"-.*|[\d.e-]*\d|.*\n.*|.{1024,}|", re.DOTALL)


class JobFolders(TypedDict):
    """Absolute paths. Until they are resolved, those from arguments need not be folders, or exist."""

    working: list[str]
    """Empty if nothing is known of the job."""
    named: list[str]
    """From its arguments."""
    outputs: list[str]
    """Those of the named that follow an option such as `--output_dir`."""
    written: list[str]
    """Those of the files that it has open for writing."""
    mentioned: NotRequired[list[str]]
    """From its variables. Many jobs have the same, as with $SCRATCH."""


def of_commands(
    working: Sequence[str],
    commands: Iterable[Sequence[str]],
    written: Iterable[str] = (),
    mentioned: Iterable[str] = (),
) -> JobFolders:
    working = [folder for folder in working if folder.startswith("/")][:_MOST_WORKING]
    named = []
    outputs = []
    for command in dict.fromkeys(map(tuple, commands)):
        words = [part for word in command for part in word.split("=", 1)]
        for option, value in pairwise(words):
            paths = [] if _NO_PATH.fullmatch(value) else [normpath(join(base, value)) for base in working]
            named += paths
            outputs += paths if _OUTPUT_OPTION.fullmatch(option) else []
    return {
        "working": working,
        "named": _unique_limited([*outputs, *named]),
        "outputs": _unique_limited(outputs),
        "written": _unique_limited(written),
        "mentioned": _unique_limited(mentioned),
    }


def _unique_limited(paths: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(paths))[:_MOST_PATHS]


def of_tree(metadata: Mapping[str, Any]) -> JobFolders:
    """Return the folders of a tree in a snapshot."""
    commands = (process.get("cmdline", ()) for process in metadata["processes"])
    written = (dirname(file["path"]) for file in metadata["files"] if file["flags"] & os.O_ACCMODE)
    # The root folder of each process is among the directories.
    working = [path for path in metadata["directories"] if path != "/"] or ["/"]
    return of_commands(working, commands, written, metadata.get(VARIABLES_KEY, {}).values())


def merged(taken: JobFolders, recorded: JobFolders | None) -> JobFolders:
    """Return all that a job's snapshot and its record say."""
    from_record = recorded or taken
    return {
        "working": _unique_limited([*taken["working"], *from_record["working"]]),
        "named": _unique_limited([*taken["named"], *from_record["named"]]),
        "outputs": _unique_limited([*taken["outputs"], *from_record["outputs"]]),
        "written": taken["written"],
        "mentioned": _unique_limited([*taken.get("mentioned", ()), *from_record.get("mentioned", ())]),
    }


def resolved(folders: JobFolders, real_folder: Callable[[str], str]) -> JobFolders:
    """:param real_folder: returns a path without symbolic links; "" if it is no folder."""

    def existing(paths: Iterable[str]) -> list[str]:
        return _unique_limited(filter(None, map(real_folder, paths)))

    return {
        "working": [real_folder(path) or path for path in folders["working"]],
        "named": existing(folders["named"]),
        "outputs": existing(folders["outputs"]),
        "written": existing(folders["written"]),
    }


def covers(folders: Iterable[str], path: str) -> bool:
    """Return whether a path is one of these folders, or lies not too far below one. `/` covers nothing."""
    enclosing = (folder for folder in folders if f"{path}/".startswith(f"{folder}/"))
    return any(path.count("/") - folder.count("/") <= MOST_DEPTH for folder in enclosing)


def may_use(job: JobFolders, checkpoint: str) -> bool:
    """Return whether another job, whose folders are resolved, may have written a checkpoint or read it."""
    if not job["working"]:
        return True
    if covers(job["named"], checkpoint):
        return True
    if any(covers([dirname(checkpoint)], folder) for folder in (*job["named"], *job["written"])):
        return True
    # The runs of a sweep share a working folder, and each is told where to write.
    return not job["outputs"] and covers([*job["working"], *job["written"]], checkpoint)
