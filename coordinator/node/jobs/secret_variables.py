"""Keep the store's credentials out of a job's environment, and add a secret key for our NCCL net plugin."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.storage.backends.schemes import scheme_of

NET_KEY = "CWSNAP_NET_KEY"
_CLOUD_VARIABLES = {
    "gs": ("GOOGLE_APPLICATION_CREDENTIALS",),
    "az": ("AZURE_STORAGE_*", "AZURE_CLIENT_*", "AZURE_FEDERATED_TOKEN_FILE", "AZURE_PASSWORD"),
}
_STORE_VARIABLES = ("AWS_*", "BOTO_CONFIG", *_CLOUD_VARIABLES["gs"], *_CLOUD_VARIABLES["az"])
"""Matches the environment variables in which the stores' libraries find credentials. There are patterns,
because new releases of those add names.
"""
_HARMLESS = (
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_CA_BUNDLE",
    "AWS_EC2_METADATA_DISABLED",
    "AWS_BATCH_*",
    "AWS_OFI_*",
)


def of_other_clouds(repository: str | None) -> list[str]:
    """Return the patterns of Google's and Azure's variables, except for the cloud that `repository` is in.

    Those can't open the repository, and jobs that read their data from such a cloud rely on inheriting them.
    """
    patterns: list[str] = []
    for scheme, names in _CLOUD_VARIABLES.items():
        if scheme != scheme_of(repository):
            patterns.extend(names)
    return patterns


def withheld(names: Iterable[str], passed: Sequence[str]) -> list[str]:
    """Return the variables that a job does not inherit, because they may give access to the store.

    :param passed: names or shell patterns of those that the user wants it to have.
    """
    allowed = (*_HARMLESS, *passed)
    return sorted(name for name in names if _matches(name, _STORE_VARIABLES) and not _matches(name, allowed))


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def without_store_keys(environment: Mapping[str, str], passed: Sequence[str]) -> dict[str, str]:
    """Return an environment without the variables that may give access to the store."""
    dropped = withheld(environment, passed)
    return {name: value for name, value in environment.items() if name not in dropped}


def with_net_key(environment: Mapping[str, str]) -> dict[str, str]:
    """Return a job's environment with a new secret key for our NCCL net plugin, unless the user has chosen
    one.

    The key is in a variable rather than a file, because snapshots include the environment: the job still has
    it on whichever node it is restored.
    """
    if environment.get("CWSNAP_NET_KEY_FILE"):
        return dict(environment)
    return {NET_KEY: runtime.token_hex(32), **environment}
