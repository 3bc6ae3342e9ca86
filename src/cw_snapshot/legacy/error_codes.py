"""When to retry and what is at fault, for the errors of agents up to 56b7c01c, which send only a code.

56b7c01c is the commit of release 0.2.0. Newer agents send both facts with each error.
"""

from __future__ import annotations

_CODES_BY_RETRY = {
    "at-once": (
        "connection-in-transit",
        "descriptors-cross",
        "late-outside-connection",
        "mapping-changed",
        "mapping-missed",
        "namespace-changed",
        "not-accepted",
        "pid-taken",
        "shared-file-missed",
        "too-many-processes",
        "tree-changed",
        "untraceable-connection",
    ),
    "later": (
        "busy",
        "cluster-job-runs",
        "cluster-store-conflict",
        "cluster-store-denied",
        "cluster-store-full",
        "cluster-store-unreachable",
        "containers-cannot-stay",
        "containers-incomplete",
        "death-unproven",
        "hold-lost",
        "job-is-restored",
        "job-out-of-sight",
        "job-runs",
        "kubernetes-store-refuses",
        "lease-held",
        "limit",
        "no-kubernetes-server",
        "no-lease",
        "no-majority",
        "no-replacement-container",
        "nodes-may-run-job",
        "old-epoch",
        "original-runs",
        "part-of-job",
        "pod-node-silent",
        "restore-unsure",
        "stop-timeout",
    ),
}
_CODES_BY_BLAME = {
    "job": (
        "busy",
        "cluster-job-runs",
        "containers-cannot-stay",
        "containers-incomplete",
        "death-unproven",
        "hold-lost",
        "job-is-restored",
        "job-out-of-sight",
        "job-runs",
        "lease-held",
        "no-lease",
        "no-replacement-container",
        "nodes-may-run-job",
        "old-epoch",
        "original-runs",
        "part-of-job",
        "pod-node-silent",
        "restore-unsure",
        "stop-timeout",
    ),
    "node": (
        "container-too-small",
        "no-majority",
        "not-guarded",
        "start-refused",
        "state-damaged",
        "unsupported-format",
        "wrong-bundle",
    ),
    "store": (
        "bucket-not-found",
        "cluster-store-conflict",
        "config-damaged",
        "foreign-object",
        "index-damaged",
        "key-damaged",
        "object-unreadable",
        "prune-refused",
        "spare-config",
        "trash-damaged",
    ),
    "caller": (
        "key-needed",
        "limit",
        "not-encrypted",
        "target-key-needed",
        "wrong-key",
    ),
    "perhaps-snapshot": (
        "chunk-missing",
        "restore-aborted",
    ),
    "files": ("files-differ",),
    "other-node": (
        "move-called-off",
        "node-gave-up",
        "page-link",
    ),
}
_CODES_BY_BLAME["job"] += tuple(code for code in _CODES_BY_RETRY["at-once"] if code != "pid-taken")

RETRY_BY_CODE = {code: retry for retry, codes in _CODES_BY_RETRY.items() for code in codes}
"""A value of `errors.handling.Retry`, for the codes that don't have the default."""
BLAME_BY_CODE = {code: blame for blame, codes in _CODES_BY_BLAME.items() for code in codes}
"""A value of `errors.handling.Blame`, for the codes whose exit code does not give it."""
