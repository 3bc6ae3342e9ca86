"""The cluster's store on etcd: get, put, list and hold."""

from __future__ import annotations

import secrets
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar

from cw_snapshot.coordinator.config.cluster_file import EtcdConfig
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.directory import StateDamagedError
from cw_snapshot.coordinator.records.store.etcd import etcd_subset_pb2 as api
from cw_snapshot.coordinator.records.store.etcd.client import EtcdClient
from cw_snapshot.coordinator.records.store.etcd.holds import EtcdHold, EtcdHolds, holder_of
from cw_snapshot.coordinator.records.store.etcd.keys import EtcdKeys, PagePosition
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

SCHEMA = "cw-snapshot/etcd-value/1"


class EtcdStore(ClusterStore):
    """A document is a key below the prefix, and its version the revision of its last write."""

    shared = True

    def __init__(self, config: EtcdConfig) -> None:
        self._client = EtcdClient(config)
        self._keys = EtcdKeys(self._client)
        self._holds = EtcdHolds(self._client, self._keys)
        self._read_ahead: ContextVar[Mapping[str, api.Entry | None]] = ContextVar("read_ahead")
        self.name = self._client.name

    def get(self, key: str) -> StoredDocument | None:
        entry = self._read(check_key(key, document=True))
        return None if entry is None else _document(entry)

    def _read(self, key: str) -> api.Entry | None:
        known = self._read_ahead.get({})
        return known[key] if key in known else self._client.run(self._keys.read(key))

    @contextmanager
    def reading_ahead(self, keys: Collection[str]) -> Iterator[None]:
        known = self._read_ahead.get({})
        missing = [key for key in keys if key not in known]
        entries = {}
        # A full etcd refuses every transaction before version 3.5, and an etcd may allow fewer steps. Single
        # reads still work then, and they report an outage.
        with dropping(ClusterStoreUnreachableError):
            entries = self._client.run(self._keys.read_many(missing)) if len(missing) > 1 else {}
        token = self._read_ahead.set({**known, **entries})
        try:
            yield
        finally:
            self._read_ahead.reset(token)

    def put(self, key: str, document: Document | None, version: str | None) -> str | None:
        check_key(key, document=True)
        if version is not None and not version.isdecimal():  # the version comes from another kind of store
            raise StoreConflictError(key=key)
        replaces = int(version or 0)
        if document is None:
            if not self._client.run(self._keys.delete(key, replaces)):
                raise StoreConflictError(key=key)
            return None
        text = encode_document(key, document)
        # The random `write` makes each value unique, so that a repeated request can recognize its own write.
        value = f'{{"schema":"{SCHEMA}","write":"{secrets.token_hex(8)}","document":{text}}}'
        written = self._client.run(self._keys.write(key, value.encode(), replaces))
        if written.revision is None:
            raise StoreConflictError(key=key)
        return str(written.revision)

    def list(self, folder: str) -> dict[str, StoredDocument]:
        return dict(self.scan(folder))

    def scan(self, folder: str) -> Iterator[tuple[str, StoredDocument]]:
        position: PagePosition | None = PagePosition()
        while position:
            entries, position = self._client.run(self._keys.read_page(folder_prefix(folder), position))
            yield from _documents(entries).items()

    @contextmanager
    def hold(self, key: str, who: str = "") -> Iterator[Hold]:
        hold = EtcdHold(self._client, check_key(key, document=False), who or this_process())
        try:
            self._client.run(self._holds.acquire(hold))
            yield hold
        finally:
            if not self._client.inherited:  # a fork must not end its parent's hold
                self._client.run(self._holds.release(hold))

    def holder(self, key: str) -> str | None:
        entry = self._read(check_key(key, document=False))
        return None if entry is None else holder_of(entry)

    def health(self) -> StoreHealth:
        from cw_snapshot.coordinator.records.store.etcd.health import examine, judge

        return judge(self._client.run(examine(self._client)))


def _documents(entries: dict[str, api.Entry]) -> dict[str, StoredDocument]:
    keys = (key for key in entries if key.endswith(DOCUMENT_SUFFIXES))
    return readable_documents(keys, lambda key: _document(entries[key]))


def _document(entry: api.Entry) -> StoredDocument:
    where = f"etcd's key {entry.key.decode(errors='replace')}"
    version = str(entry.modified)
    envelope = decode_document(entry.value, where, version).document
    if envelope.get("schema") != SCHEMA or not isinstance(envelope.get("document"), dict):
        raise StateDamagedError(path=where, why=f"it is not of the form {SCHEMA}", version=version)
    return StoredDocument(envelope["document"], version)
