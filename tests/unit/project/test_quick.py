"""`scripts/test --quick` has a real test of each promise and each feature."""

from __future__ import annotations

import ast
import re
from pathlib import Path

PROMISES = {
    "P1": "a take that fails leaves the job running and unharmed, whoever is killed",
    "P2": "no rank goes on before every rank is dumped",
    "P3": "a snapshot exists only when all that it names is durable",
    "P4": "when criu is killed, the report says that the job may be harmed",
    "P5": "a restored training computes bit-identical losses",
    "P6": "--stop kills a job only when its snapshot is durable and restorable",
    "P7": "damaged or foreign data gives an error before a task runs",
    "P8": "a user reaches only their own jobs and files",
    "P9": "what a take accepts, a restore brings back",
    "P10": "a tree runs at most once",
    "P11": "a running job needs no agent, runner or store",
    "P12": "an operation's cost does not grow with the history or with other users' jobs",
    "P13": "what we can't see or prove counts as unsafe",
}
FEATURES = {
    "api", "cache", "certificates", "cluster", "containers", "drill", "encryption", "etcd", "export", "files",
    "gpu", "migration", "nccl", "network", "old-snapshots", "page-workers", "policy", "recovery", "report",
    "resume", "s3", "several-runners", "spares", "standby", "users", "witnesses",
    "cannot-heal", "container-migration", "container-rollback", "gpu-migration", "spare-containers",
    "nic-maintenance", "rdma-snapshots", "standby-caches", "rdma", "same-step", "mirror",
    "weights", "checkpoints",
    "large-repository",
    "between-steps",
    "hf-trainer",
    "accelerate",
    "probes", "rdma-by-itself", "hide-gap", "own-inputs", "remembered-addresses", "cluster-status",
}  # fmt: skip


def test_each_promise_and_feature_has_a_quick_test() -> None:
    covered = set()
    for path in Path(__file__).parents[2].rglob("test_*.py"):
        for arguments in re.findall(r"^@pytest\.mark\.quick\((.*)\)$", path.read_text(), re.MULTILINE):
            covered.update(ast.literal_eval(f"[{arguments}]"))
    assert covered == PROMISES.keys() | FEATURES
