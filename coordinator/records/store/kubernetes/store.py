"""The store's four verbs on Kubernetes: a document is a ConfigMap, and its version the `resourceVersion`."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar

from cw_snapshot.coordinator.config.cluster_file import KubernetesConfig
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, NotInPodError
from cw_snapshot.coordinator.records.store.interface import (
    DOCUMENT_SUFFIXES,
    ClusterStore,
    ClusterStoreUnreachableError,
    Document,
    Hold,
    StoreConflictError,
    StoredDocument,
    StoreHealth,
    check_key,
    decode_document,
    encode_document,
    folder_prefix,
    readable_documents,
    this_process,
)
from cw_snapshot.coordinator.records.store.kubernetes.holds import KubernetesHolds
from cw_snapshot.coordinator.records.store.kubernetes.objects import (
    KubernetesObject,
    NamespacedObjects,
    digest,
    object_name,
)

_FOLDER = "cw-snapshot/folder"
"""The label by which a folder is listed. Its value is the digest of the folder's prefix."""
_DATA = "document.json"
_MOST_SINGLE_READS = 32
"""Beyond this many documents, listing their folder is cheaper, although that has those of ended jobs too."""


class NoKubernetesServerError(ClusterStoreUnreachableError):
    """The cluster store is in Kubernetes, but this command runs in no pod, and the cluster file names no
    server.

    Fix: run it in an agent's pod, or add `server`, `authority` and `token_file` to `store.kubernetes`; see
    docs/reference/kubernetes.md.
    """

    code = "no-kubernetes-server"


class KubernetesStore(ClusterStore):
    """The ConfigMaps and Leases of one namespace."""

    shared = True

    def __init__(self, api: KubernetesApi, namespace: str) -> None:
        self.api = api
        self.namespace = namespace
        self._documents = NamespacedObjects(api, namespace, "ConfigMap")
        self._leases = NamespacedObjects(api, namespace, "Lease")
        self._holds = KubernetesHolds(self._leases)
        self._read_ahead: ContextVar[Mapping[str, KubernetesObject | None]] = ContextVar("read_ahead")
        self.name = self._documents.store

    @classmethod
    def of(cls, config: KubernetesConfig) -> KubernetesStore:
        """Return the store that a cluster file names.

        :raises NoKubernetesServerError: it names no server, and we run in no pod.
        """
        server = config.server
        if server:
            api = KubernetesApi(server.host, server.port, server.authority, server.token_file)
            return cls(api, config.namespace)
        try:
            return cls(KubernetesApi.in_cluster(), config.namespace)
        except NotInPodError as error:
            raise NoKubernetesServerError(store="Kubernetes", why="no server is known") from error

    def get(self, key: str) -> StoredDocument | None:
        known = self._read_ahead.get({})
        check_key(key, document=True)
        config_map = known[key] if key in known else self._documents.get(object_name(key))
        return self._decoded(config_map) if config_map else None

    @contextmanager
    def reading_ahead(self, keys: Collection[str]) -> Iterator[None]:
        known = dict(self._read_ahead.get({}))
        missing = [key for key in keys if key not in known and key.endswith(DOCUMENT_SUFFIXES)]
        if len(missing) > _MOST_SINGLE_READS:
            with dropping(ClusterStoreUnreachableError):  # the single reads report that
                listed: dict[str, KubernetesObject] = {}
                for folder in {key.rpartition("/")[0] for key in missing}:
                    listed |= self._config_maps(folder)
                known |= {key: listed.get(key) for key in missing}
        token = self._read_ahead.set(known)
        try:
            yield
        finally:
            self._read_ahead.reset(token)

    def put(self, key: str, document: Document | None, version: str | None) -> str | None:
        check_key(key, document=True)
        if document is not None:
            prefix = key[: key.rfind("/") + 1]
            labels = {_FOLDER: digest(prefix)}
            data = {_DATA: encode_document(key, document)}
            return self._documents.put(key, data, version, labels=labels).version
        # No document means a deletion. Without a version, the caller expects that the key does not exist.
        if version is not None:
            self._documents.delete(key, version)
        elif self._documents.get(object_name(key)):
            raise StoreConflictError(key=key)
        return None

    def list(self, folder: str) -> dict[str, StoredDocument]:
        config_maps = self._config_maps(folder)
        return readable_documents(sorted(config_maps), lambda key: self._decoded(config_maps[key]))

    def _config_maps(self, folder: str) -> dict[str, KubernetesObject]:
        labelled_maps = self._documents.select(_FOLDER, digest(folder_prefix(folder)))
        # A copy that somebody has made under another name is not the key's document.
        return {
            config_map.key: config_map
            for config_map in labelled_maps
            if config_map.name == object_name(config_map.key)
        }

    def hold(self, key: str, who: str = "") -> AbstractContextManager[Hold]:
        return self._holds.hold(check_key(key, document=False), who or this_process())

    def holder(self, key: str) -> str | None:
        return self._holds.holder(check_key(key, document=False))

    def health(self) -> StoreHealth:
        try:
            self._documents.try_out()
            self._leases.try_out()
        except ClusterStoreUnreachableError as error:
            return StoreHealth(usable=False, summary=str(error.fields["why"]), failures=(str(error),))
        return StoreHealth(usable=True, summary="the API server accepts ConfigMaps and Leases")

    def _decoded(self, config_map: KubernetesObject) -> StoredDocument:
        where = f"{config_map.key} (ConfigMap {config_map.name})"
        return decode_document(str(config_map.content.get(_DATA, "")), where, config_map.version)
