"""Choosing the store that the settings name. Quick to import: a back end is imported when it is chosen."""

from __future__ import annotations

import os
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.config.cluster_file import (
    ClusterFile,
    ClusterFileError,
    EtcdConfig,
    KubernetesConfig,
)
from cw_snapshot.coordinator.config.input_files import CLUSTER
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.trusted_paths import UntrustedPathError
from cw_snapshot.coordinator.records.store.directory import DirectoryStore
from cw_snapshot.coordinator.records.store.interface import ClusterStore

if TYPE_CHECKING:
    from cw_snapshot.coordinator.config.settings import Settings
    from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi

SHARED_MARK = "uses-cluster-store"
"""An empty file in a state directory whose cluster file has named a shared store."""
_opening = runtime.new_lock()


def open_store(settings: Settings) -> ClusterStore:
    """Return the store that the cluster file names, or else the state directory. A process gets the same
    shared store for the same configuration. Nothing is asked of it yet.

    :raises ClusterFileError: the cluster file can't be used, and may name a store. Falling back to the state
        directory would then give the cluster two conflicting sets of records.
    """
    if settings.cluster is None:
        return DirectoryStore(settings.state_dir)
    mark = settings.state_dir / SHARED_MARK
    with _opening:
        try:
            config = _store_config(settings.cluster, _stamp(settings.cluster))
        except ClusterFileError:
            if os.path.exists(mark) or _mentions_store(settings.cluster):  # noqa: PTH110
                raise
            config = None
        except UntrustedPathError:  # every command that needs a node refuses such a file
            if os.path.exists(mark):  # noqa: PTH110
                raise
            config = None
        if config is None:
            return DirectoryStore(settings.state_dir)
        with dropping(OSError):
            mark.touch(mode=0o600, exist_ok=False)
        return runtime.shared_store(partial(_shared_store, config))


def open_shared_store(settings: Settings) -> ClusterStore | None:
    """As :func:`open_store`, but return None if the cluster file names no store."""
    store = open_store(settings)
    return store if store.shared else None


def kubernetes_api(settings: Settings) -> KubernetesApi | None:
    """Return the client of the API server that has the cluster's store; None if that is not in Kubernetes."""
    from cw_snapshot.coordinator.records.store.kubernetes.store import KubernetesStore

    store = open_store(settings)
    return store.api if isinstance(store, KubernetesStore) else None


def _stamp(path: Path) -> tuple[int, ...]:
    """Return a value that changes whenever the file does, as a key for caching its content."""
    with dropping(OSError):
        file_stat = path.stat()
        return file_stat.st_ino, file_stat.st_size, file_stat.st_mtime_ns, file_stat.st_ctime_ns
    return ()


@lru_cache(maxsize=8)
def _store_config(path: Path, _version: tuple[int, ...]) -> EtcdConfig | KubernetesConfig | None:
    return ClusterFile.load(path).store


def _mentions_store(path: Path) -> bool:
    with dropping(OSError):
        return path.is_file() and b'"store"' in CLUSTER.read(path)
    return False


@cache
def _shared_store(config: EtcdConfig | KubernetesConfig) -> ClusterStore:
    if isinstance(config, KubernetesConfig):
        from cw_snapshot.coordinator.records.store.kubernetes.store import KubernetesStore

        return KubernetesStore.of(config)
    from cw_snapshot.coordinator.records.store.etcd.store import EtcdStore

    return EtcdStore(config)
