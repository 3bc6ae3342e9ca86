"""Validating a tree's metadata against the form that `describe.metadata` writes.

Anyone who can write to an unencrypted repository can put anything there. We validate once, when the manifest
is read, so later code can rely on names, types and signs.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from dataclasses import MISSING, dataclass, fields
from typing import Any

from cw_snapshot.snapshot.containers.stdio import NULL
from cw_snapshot.snapshot.files.descriptors import locks
from cw_snapshot.snapshot.files.proc_sys.cgroup_files import TOP
from cw_snapshot.snapshot.files.proc_sys.open_files import KernelFileKind
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.take.required_paths import PathKind
from cw_snapshot.snapshot.process.attributes.records import MAX_CPUS, MAX_NUMA_NODES

SCHEMA = "cw-snapshot/tree/1"
CONTAINER_SCHEMA = "cw-snapshot/tree/2"
"""The format version in the metadata of a tree that ran in a container. Old releases, which would restore
such a tree on the host, don't know it and refuse.
"""

_LARGEST = (1 << 63) - 1
_NANOSECONDS = 10**9


def _number(candidate: object) -> bool:
    return type(candidate) is int and 0 <= candidate <= _LARGEST


def _id(candidate: object) -> bool:
    """Accept a 32-bit number such as a uid, except the largest, which chown(2) reads as -1."""
    return type(candidate) is int and 0 <= candidate < (1 << 32) - 1


def _int32(candidate: object) -> bool:
    return type(candidate) is int and 0 <= candidate < 1 << 32


def _short(candidate: object) -> bool:
    return type(candidate) is int and 0 <= candidate < 1 << 16


def _integer(candidate: object) -> bool:
    """Accept any signed or unsigned 64-bit number, because criu writes some negative numbers as
    large ones.
    """
    return type(candidate) is int and -_LARGEST <= candidate <= 2 * _LARGEST + 1


def _time(candidate: object) -> bool:
    """Accept a file time in nanoseconds. A tmpfs keeps every 64-bit number of seconds, even before 1970."""
    return type(candidate) is int and abs(candidate) <= (_LARGEST + 1) * _NANOSECONDS


def _text(candidate: object) -> bool:
    return isinstance(candidate, str) and "\0" not in candidate


def _path(candidate: object) -> bool:
    """Accept only an absolute, normalized path: a restore creates missing paths, so `..` must not lead
    elsewhere.
    """
    if not isinstance(candidate, str) or not _text(candidate):
        return False
    return candidate.startswith("/") and os.path.normpath(candidate) == candidate


def _relative_path(candidate: object) -> bool:
    """Accept a normalized path that stays below the folder it is relative to. It may be empty."""
    if not _text(candidate) or str(candidate).startswith("/"):
        return False
    return _path(f"/{candidate}")


def _anything(_: object) -> bool:
    return True


def _flag(candidate: object) -> bool:
    return isinstance(candidate, bool)


def _matches(pattern: str) -> Validator:
    return lambda candidate: (
        isinstance(candidate, str) and re.fullmatch(pattern, candidate, re.ASCII) is not None
    )


Validator = Callable[[object], bool]
Shape = Validator | list["Shape"] | dict[str, "Shape"]
"""The expected form of a JSON value in a tree's metadata: a predicate that it must meet, a list of the form
of its items, or a dict of the forms of its fields. A field name that ends with `?` may be missing, and `*`
stands for any name.
"""

_VALIDATORS: dict[str, Validator] = {"int": _integer, "str": _text, "bool": _flag}
_FILE: dict[str, Shape] = {
    (field.name if field.default is MISSING else f"{field.name}?"): _VALIDATORS[str(field.type)]
    for field in fields(FileRecord)
}
_PLACE: dict[str, Shape] = {
    "path": _path,
    "need": lambda candidate: candidate in list(PathKind),
    "made": _flag,
    **dict.fromkeys(("mode?", "uid?", "gid?", "entries?"), _id),
}
_LOCK: dict[str, Shape] = {
    "path": _path,
    "kind": lambda candidate: candidate in list(locks.KINDS.values()),
    "write": _flag,
    **dict.fromkeys(("start", "length"), _number),
}
_FILE |= {"path": _path, "size": _number, "mtime_ns": _time, "uid?": _id, "gid?": _id, "mode": _id}

_CPUS: Shape = [lambda candidate: type(candidate) is int and 0 <= candidate < MAX_CPUS]
_NODES: Shape = [lambda candidate: type(candidate) is int and 0 <= candidate < MAX_NUMA_NODES]
_POLICY: Shape = {"mode": _short, "nodes": _NODES}
_THREADS: Shape = {
    "tids": [_id],
    "cpus?": _CPUS,
    "policy?": _POLICY,
    "io_priority?": _short,
    "timer_slack?": _integer,
}
_TCP: Shape = {"fd": _int32, "user_timeout?": _int32, "notsent_lowat?": _int32, "congestion?": _text}
_RANGE: Shape = {"start": _number, "end": _number, "policy": _POLICY}

_TREE: Shape = {
    "schema": lambda candidate: candidate in (SCHEMA, CONTAINER_SCHEMA),
    "platform": {
        "machine": _text,
        "kernel": _text,
        "criu": _matches(r"\d{1,9}(\.\d{1,9})*"),
        "instructions": [_text],
        "*": _text,
    },
    "root": _number,
    "uids?": [_id],
    "began?": _number,
    "shell_job": _flag,
    "stopped_before": [_number],
    "processes": [
        {
            "pid": _number,
            "comm?": _text,
            "cmdline?": [_text],
            "environment?": [_text],
            "*": lambda candidate: _integer(candidate) or _flag(candidate),
        }
    ],
    "files": [_FILE],
    "closed_files?": [_FILE],
    "temporary?": {
        "tmpdirs": [_path],
        "files": [_FILE | {"pos": _number}],
        "began_ms": _number,
        "shared": [_path],
        "*": _anything,
    },
    "stopped_ms?": _number,
    "whole_digests?": {"*": _text},
    "input_copies?": {"*": _text},
    "input_folders?": [_PLACE],
    "locked_files?": [_text],
    "directories": [_path],
    "places?": [_PLACE],
    "folder_positions?": [
        {
            "path": _path,
            "position": lambda candidate: type(candidate) is int and 0 <= candidate < 1 << 63,
            "names": [lambda candidate: _text(candidate) and "/" not in str(candidate)],
        }
    ],
    "library_copies?": {"*": _text},
    "sockets": [{"kind": _text, "state": _text, "local": _text, "remote": _text}],
    "node_needs?": {
        "locks?": [_LOCK],
        "special_files?": [{"path": _path, "mode": _id}],
        "deleted_in?": [_text],
        "filled_fifos?": [_path],
        "abstract_names?": [_matches(r"\d:00([0-9a-f]{2}){0,107}")],
        "interfaces?": [_text],
        "dual_stack?": [_matches(r"(tcp|udp):\d{1,5}")],
        "huge_pages?": [
            {"exponent": lambda candidate: candidate in range(64) and _number(candidate), "bytes": _number}
        ],
        "*": _anything,
    },
    "stdio": dict.fromkeys(("0?", "1?", "2?"), _text),
    "given_streams?": [_text],
    "opens?": {"*": lambda candidate: _number(candidate) and candidate in range(8)},
    "container?": {
        **dict.fromkeys(("runtime", "id", "name", "image", "image_digest", "pod", "namespace"), _text),
        "uid": _id,
        "volumes": [{"source": _text, "destination": _text, "*": _anything}],
        "interfaces": {"*": [_text]},
        "stdio": {"*": lambda candidate: type(candidate) is int and 0 <= candidate <= NULL},
        "needs": {"uids": [_id], "gids": [_id], "capabilities": _number},
        "*": _anything,
    },
    "gpu?": {
        "processes": [{"pid": _number, "thread": _number}],
        "gpus": [{"uuid": _text, "name": _text, "total": _number}],
        "bytes": {"*": _number},
        "arenas?": [
            {
                "pid": _number,
                "uuid": _matches(r"GPU-[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"),
                "bytes": _number,
            }
        ],
        "kept?": {
            "links": {"*": _text},
            "nics": [{"choice": _text, "ipv6": _flag, "names": [_text], "alive": _id}],
            "rdma_ports": _id,
        },
    },
    "kernel_files?": [
        {
            "path": _text,
            "kind": lambda candidate: candidate in list(KernelFileKind),
            **dict.fromkeys(("writes?", "folder?", "pinned?", "watch?", "denied?"), _flag),
            "group?": {
                "version": lambda candidate: candidate in (1, 2),
                "controller": _text,
                "up": lambda candidate: candidate == TOP or _number(candidate),
                "name": _relative_path,
            },
        }
    ],
    "tuning?": {
        "allocation": {"cpus": _CPUS, "cpu_nodes": _NODES, "nodes": _NODES},
        "processes": [
            {
                "pid": _id,
                "threads": [_THREADS],
                "ranges": [_RANGE],
                "coredump_filter?": _id,
                "sockets": [_TCP],
            }
        ],
    },
    "communicators?": _text,
    "job_gpus?": [_text],
    "pci_addresses?": [_text],
    "nvlink_domain?": _text,
    "rdma_devices?": [_text],
    "rdma_rails?": [{"hca": _text, "ports": _id, "active": _id, "links": [_text]}],
    "*": _anything,
}


@dataclass(frozen=True, slots=True)
class MetadataProblem:
    """Why this version can't use a tree's metadata."""

    what: str
    unknown: bool = False
    """True if the problem is a metadata field that this release of cw-snapshot does not know. A newer release
    may have written it.
    """


def find_problem(metadata: Mapping[str, Any]) -> MetadataProblem | None:
    """Return what is wrong with a tree's metadata, if anything is. The caller has checked that we know its
    format version.
    """
    fault = _check_shape(dict(metadata), _TREE, "its tree")
    if fault:
        return fault
    if ("container" in metadata) != (metadata["schema"] == CONTAINER_SCHEMA):
        return MetadataProblem("the tree's schema version contradicts its container record")
    if not metadata["processes"]:
        return MetadataProblem("the tree's metadata lists no processes")
    gpu = metadata.get("gpu", {})
    pids_with_memory = {arena["pid"] for arena in gpu.get("arenas", ())}
    pids_with_gpu = {process["pid"] for process in gpu.get("processes", ())}
    if pids_with_memory - pids_with_gpu:
        return MetadataProblem("the tree's metadata lists GPU memory of a process that uses no GPU")
    return None


def _check_shape(candidate: object, shape: Shape, where: str) -> MetadataProblem | None:
    """Return the first way in which a JSON value differs from `shape`. `where` names it in the message."""
    if isinstance(shape, list):
        if not isinstance(candidate, list):
            return MetadataProblem(f"{where} is no list")
        faults = (
            _check_shape(element, shape[0], f"{where}[{index}]") for index, element in enumerate(candidate)
        )
        return next(filter(None, faults), None)
    if not isinstance(shape, dict):
        return None if shape(candidate) else MetadataProblem(f"{where} can't be {str(candidate)[:40]!r}")
    if not isinstance(candidate, dict):
        return MetadataProblem(f"{where} is no object")
    required = [name for name in shape if not name.endswith(("?", "*"))]
    missing = [name for name in required if name not in candidate]
    if missing:
        return MetadataProblem(f"{where} has no {missing[0]}")
    for name, field_value in candidate.items():
        field_shape = shape.get(name) or shape.get(f"{name}?") or shape.get("*")
        if field_shape is None:
            return MetadataProblem(f"{where}.{name[:40]}", unknown=True)
        fault = _check_shape(field_value, field_shape, f"{where}.{name}")
        if fault:
            return fault
    return None
