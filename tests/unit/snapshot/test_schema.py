from __future__ import annotations

import copy
import json
import os
from collections.abc import Iterator
from dataclasses import asdict, fields
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot._system.json_types import fits
from cw_snapshot.snapshot.containers.stdio import NULL
from cw_snapshot.snapshot.files.descriptors.locks import KINDS
from cw_snapshot.snapshot.files.proc_sys.cgroup_files import TOP
from cw_snapshot.snapshot.files.proc_sys.open_files import KernelFileKind
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.take.required_paths import PathKind
from cw_snapshot.snapshot.images.metadata import describe
from cw_snapshot.snapshot.images.metadata.schema import MetadataProblem, find_problem
from cw_snapshot.snapshot.kernel import tree
from cw_snapshot.snapshot.process.attributes.records import MAX_CPUS, MAX_NUMA_NODES
from cw_snapshot.snapshot.tree_metadata import (
    CgroupFileJson,
    CpuAllocationJson,
    FileJson,
    FileLockJson,
    KernelFileJson,
    RequiredPathJson,
    TreeContainerJson,
)
from tests.support.tree_facts import tree_facts

GPU = {
    "processes": [{"pid": 1, "thread": 2}],
    "gpus": [{"uuid": "GPU-1", "name": "H200", "total": 1 << 37}],
    "bytes": {"GPU-1": 5},
}


def test_what_a_take_writes() -> None:
    process = describe.process_metadata(tree.find(os.getpid()).root)
    more = {"parent": 0, "zombie": False, "family_bytes": 0}
    assert find_problem(tree_facts(processes=[process | more])) is None
    assert find_problem(tree_facts(gpu=GPU)) is None
    odd = FileRecord(1, "/data", 0, (1 << 64) - 1, 10, 0o100644)
    assert find_problem(tree_facts(files=[asdict(odd)])) is None


def test_a_container_s_tree_stays_readable() -> None:
    """The golden file is from a take of a podman container."""
    stored = json.loads((Path(__file__).parent / "golden/container.json").read_text())
    assert find_problem(tree_facts() | stored) is None
    assert find_problem(tree_facts() | {"container": stored["container"]})
    stored["container"]["stdio"]["pipe:[1]"] = 4
    assert find_problem(tree_facts() | stored)


@pytest.mark.parametrize("seconds", [-(1 << 63), -62_135_596_800, 253_402_214_400, (1 << 63) - 1])
def test_files_of_any_time(seconds: int) -> None:
    """Of the years 1 and 9999, for example: a tmpfs keeps what `touch -d` says."""
    file = FileRecord(1, "/data", 0, 0, 10, 0o100644, mtime_ns=seconds * 10**9 + 999_999_999)
    assert find_problem(tree_facts(files=[asdict(file)])) is None


@pytest.mark.parametrize(
    ("path", "value", "fault"),
    [
        (("files", 0, "size"), -1, r"its tree.files\[0\].size can't be '-1'"),
        (("files", 0, "size"), 1 << 70, "can't be"),
        (("files", 0, "path"), "/a\0b", "can't be"),
        (("files", 0), None, "is no object"),
        (("files",), {}, "is no list"),
        (("processes",), [], "no processes"),
        (("processes", 0, "environment"), [1], r"environment\[0\] can't be"),
        (("platform", "criu"), "4.x", "can't be"),
        (("gpu", "bytes"), {"GPU-1": "5"}, "can't be"),
        (("shell_job",), 0, "can't be"),
    ],
)
def test_what_nobody_wrote(path: tuple[str | int, ...], value: object, fault: str) -> None:
    found = copy.deepcopy(tree_facts(gpu=GPU))
    inner: Any = found
    for step in path[:-1]:
        inner = inner[step]
    inner[path[-1]] = value
    with pytest.raises(AssertionError, match=fault):
        assert find_problem(found) is None, find_problem(found)


def test_what_a_newer_version_may_have_written() -> None:
    file = asdict(FileRecord(1, "/data", 0, 0, 10, 0o100644)) | {"new": 1}
    assert find_problem(tree_facts(files=[file])) == MetadataProblem("its tree.files[0].new", unknown=True)


def places(found: Any) -> Iterator[tuple[Any, Any]]:
    for key, value in found.items() if isinstance(found, dict) else enumerate(found):
        yield found, key
        if isinstance(value, dict | list):
            yield from places(value)


@given(st.randoms(), st.one_of(st.none(), st.integers(), st.text(max_size=3), st.just([]), st.just({})))
def test_a_value_of_another_type(random: Any, value: Any) -> None:
    found = copy.deepcopy(tree_facts(gpu=GPU))
    inner, key = random.choice(list(places(found)))
    before, inner[key] = inner[key], value
    if type(value) is not type(before) and not isinstance(before, bool):
        assert find_problem(found)


def test_variables_that_are_no_mapping() -> None:
    assert find_problem(tree_facts(path_variables={"OUT": "/out"})) is None
    assert find_problem(tree_facts(path_variables=["/out"]))


def test_the_declared_type_admits_all_that_a_take_can_write() -> None:
    """It lies below the modules that define these, and so can't import them."""
    assert set(FileJson.__annotations__) == {field.name for field in fields(FileRecord)}
    for document, field, values in (
        (RequiredPathJson, "need", PathKind),
        (KernelFileJson, "kind", KernelFileKind),
        (FileLockJson, "kind", KINDS.values()),
        (CgroupFileJson, "up", [TOP]),
        (TreeContainerJson, "stdio", [{"file": NULL}]),
        (CpuAllocationJson, "cpus", [[MAX_CPUS - 1]]),
        (CpuAllocationJson, "nodes", [[MAX_NUMA_NODES - 1]]),
    ):
        assert all(fits(value, document.__annotations__[field]) for value in values), document
