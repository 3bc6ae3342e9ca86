"""Creates the encrypted repository of a new Kubernetes cluster, and the Secret with its key.

The chart can't do this: it does not know whether the bucket has a repository, and under `helm template` each
rendering would make another key.

Invariant: the repository is encrypted with the key that the kubelet has read from the Secret, so that key is
stored before anything depends on it. We may only create Secrets, and so can't replace or delete it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from http import HTTPStatus

from cw_snapshot.coordinator.config.open_repository import configured_keys, open_repository, repository_url
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, KubernetesApiError
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.storage.backends.schemes import scheme_of
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import KeyNeededError, RepositoryNotFoundError

SECRET = "repository-key"  # noqa: S105 (the name of the Secret)
_SECRETS = "/api/v1/namespaces/cw-snapshot/secrets"
_HOLD = "policy/new-repository"
_WAIT_SECONDS = 300
"""How long the kubelet may need to show a new Secret in a running pod. It usually needs a minute."""
_POLL_SECONDS = 2


def create_if_missing(settings: Settings, api: KubernetesApi, log: Callable[[str], None]) -> None:
    """Return once the repository opens, if it is ours to create. Every node's runner may call this at once.

    :raises CwError: it can't be opened or created.
    """
    has_own_key = configured_keys(replace(settings, generated_key_file=None))
    # A folder without a repository may only lack its mount.
    if settings.generated_key_file is None or has_own_key or not scheme_of(settings.repository):
        return
    give_up_at = runtime.monotonic() + _WAIT_SECONDS
    has_secret = False
    while True:
        try:
            open_repository(settings)
            return
        except (RepositoryNotFoundError, KeyNeededError) as error:
            if runtime.monotonic() > give_up_at:
                raise
            is_missing = isinstance(error, RepositoryNotFoundError)

        if is_missing and settings.generated_key_file.exists():
            with dropping(BusyError), open_store(settings).hold(_HOLD):
                _create_repository(settings, log)
        elif is_missing and not has_secret:
            _create_secret(api)
            has_secret = True
            log(f"the bucket has no repository yet; waiting for the kubelet to mount the Secret {SECRET}")
        runtime.sleep(_POLL_SECONDS)


def _create_secret(api: KubernetesApi) -> None:
    secret = {"metadata": {"name": SECRET}, "immutable": True, "stringData": {"key": runtime.token_hex(32)}}
    status, answer = api.call("POST", _SECRETS, secret, api.limit)
    if status not in (HTTPStatus.CREATED, HTTPStatus.CONFLICT):
        raise KubernetesApiError(host=api.host, path=_SECRETS, why=f"{status} {answer.get('message')}")


def _create_repository(settings: Settings, log: Callable[[str], None]) -> None:
    backend = open_backend(repository_url(settings))
    with dropping(RepositoryNotFoundError):
        Repository.read_config(backend)
        return  # another runner was faster
    options = {"encrypt": True, "large": True}
    with audit.action(settings, "init", repository=backend.location, options=options):
        Repository.init(backend, keys=configured_keys(settings), large=True)
    log(f"created an encrypted repository. No snapshot can be read without the Secret {SECRET}: back it up")
