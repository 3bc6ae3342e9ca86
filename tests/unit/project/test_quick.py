"""A merge runs a real test of each promise and each feature."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

PROJECT = Path(__file__).parents[3]
_SECTIONS = (PROJECT / "docs/reference/promises.md").read_text().split("\n## ")[1:]
PROMISES = {section.partition(":")[0]: re.findall(r"`(tests/.*?)`", section) for section in _SECTIONS}
"""The ids of the tests that the page names for each promise."""
FEATURES = {
    "api", "cache", "certificates", "cluster", "containers", "drill", "encryption", "etcd", "export", "files",
    "gpu", "migration", "nccl", "network", "old-snapshots", "page-workers", "policy", "recovery", "report",
    "resume", "s3", "several-runners", "spares", "standby", "users", "witnesses",
    "cannot-heal", "container-migration", "container-rollback", "gpu-migration", "spare-containers",
    "maintenance", "nic-maintenance", "rdma-snapshots", "standby-caches", "rdma", "same-step", "mirror",
    "weights", "checkpoints",
    "large-repository",
    "between-steps",
    "hf-trainer",
    "accelerate",
    "probes", "rdma-by-itself", "hide-gap", "own-inputs", "remembered-addresses", "cluster-status",
    "temporary-files", "set-aside", "slurm-plugin", "wrapped-pods", "kubernetes-label",
    "pod-volumes", "kubernetes-requests",
    "unchanged-recovery",
    "slurm-same-step", "slurm-gangs",
}  # fmt: skip


def test_each_promise_and_feature_has_a_quick_test() -> None:
    covered = set()
    for path in Path(__file__).parents[2].rglob("test_*.py"):
        for arguments in re.findall(r"^@pytest\.mark\.quick\((.*)\)$", path.read_text(), re.MULTILINE):
            covered.update(ast.literal_eval(f"[{arguments}]"))
    assert covered == PROMISES.keys() | FEATURES


def marks_of(test: str) -> str:
    """Return the source of a test's decorators and of its file's marks. Fails if there is no such test."""
    path, name = test.split("::")
    body = ast.parse((PROJECT / path).read_text()).body
    functions = {node.name: node for node in body if isinstance(node, ast.FunctionDef)}
    assert name in functions, f"there is no {test}"
    assignments = [ast.unparse(node) for node in body if isinstance(node, ast.Assign)]
    of_file = [line for line in assignments if line.startswith("pytestmark")]
    return "\n".join([*map(ast.unparse, functions[name].decorator_list), *of_file])


@pytest.mark.parametrize("promise", PROMISES)
def test_a_promises_tests_exist_and_a_quick_one_is_not_slow(promise: str) -> None:
    marks = {test: marks_of(test) for test in PROMISES[promise]}
    quick = {test for test in marks if re.search(rf"mark\.quick\(.*'{promise}'", marks[test])}
    # `slow_cases`, or a mark inside `parametrize`, makes only some cases slow.
    slow = {
        test for test in marks if re.search(r"(?m)^(pytestmark.*)?pytest\.mark\.(slow|soak)\b", marks[test])
    }
    assert quick - slow
