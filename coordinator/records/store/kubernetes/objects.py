"""The objects of one kind in the store's namespace, read and written by version.

A request without an answer is sent again, although the server may have carried it out. The repetition then
conflicts with our own first try. So each write puts a random id into an annotation, and after such a conflict
we read the object. If it has our id, the write has succeeded. Otherwise its outcome is *in doubt*.

Source: "Kubernetes API Concepts" in Kubernetes' documentation. No read names a `resourceVersion`, so each
sees all earlier writes.

There are two known weaknesses. To answer a list, the API server filters all of the namespace's ConfigMaps.
And a creation that waits in a hung server may take effect after the key was deleted.
"""

from __future__ import annotations

import hashlib
import re
import secrets
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from http import HTTPStatus
from typing import Any, Literal

from cw_snapshot.coordinator.protocol.kubernetes_api import PAGE, KubernetesApi, KubernetesApiError
from cw_snapshot.coordinator.records.store.interface import (
    ClusterStoreDeniedError,
    ClusterStoreUnreachableError,
    StoreConflictError,
)

_PATHS = {
    "ConfigMap": "/api/v1/namespaces/{}/configmaps",
    "Lease": "/apis/coordination.k8s.io/v1/namespaces/{}/leases",
}
_KEY = "cw-snapshot/key"
_WRITE = "cw-snapshot/write"
_CALL = timedelta(seconds=4.5)
"""The time for a read or a write, with all its tries."""
_WRITE_TRY = timedelta(seconds=3)
"""How long a write waits for its answer. The rest of its time is for finding out whether it has happened."""
_PAUSE = timedelta(seconds=0.25)
_REFUSED = (HTTPStatus.CONFLICT, HTTPStatus.NOT_FOUND)


class KubernetesRefusesError(ClusterStoreDeniedError):
    """The cluster store, {store}, refuses: {why}

    Fix: install the Helm chart, whose templates/store.yaml has the namespace and its Role. Outside a pod, the
    cluster file's `token_file` needs a valid token of an account with that Role.
    """

    code = "kubernetes-store-refuses"


def digest(text: str) -> str:
    """Return a name for any text that is legal as a label's value."""
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:32]


def object_name(key: str) -> str:
    """Return the name of a key's object: the key's letters and digits, for human readers, and its digest."""
    return "-".join([*re.findall("[a-z0-9]+", key.lower()[:80]), digest(key)])


@dataclass(frozen=True, slots=True)
class KubernetesObject:
    """A ConfigMap or Lease as it was read."""

    name: str
    uid: str
    version: str
    annotations: Mapping[str, str]
    content: Mapping[str, Any]
    """A ConfigMap's `data`, or a Lease's `spec`."""

    @classmethod
    def from_json(cls, document: Any) -> KubernetesObject:
        metadata = document["metadata"]
        content = document.get("data") or document.get("spec") or {}
        return cls(
            name=str(metadata["name"]),
            uid=str(metadata["uid"]),
            version=str(metadata["resourceVersion"]),
            annotations={key: str(value) for key, value in metadata.get("annotations", {}).items()},
            content={**content},
        )

    @property
    def key(self) -> str:
        return self.annotations.get(_KEY, "")

    @property
    def write(self) -> str:
        """The id of the write that has made this version."""
        return self.annotations.get(_WRITE, "")


@dataclass(slots=True)
class _ApiCall:
    """One read or write, over all its requests."""

    end: float
    unanswered: bool = False
    """Whether the server may have carried out a request whose answer we lack."""

    @classmethod
    def begin(cls) -> _ApiCall:
        return cls(time.monotonic() + _CALL.total_seconds())

    @property
    def left(self) -> timedelta:
        return timedelta(seconds=self.end - time.monotonic())


class NamespacedObjects:
    """The ConfigMaps or the Leases of a namespace. All methods may raise ClusterStoreUnreachableError."""

    def __init__(self, api: KubernetesApi, namespace: str, kind: Literal["ConfigMap", "Lease"]) -> None:
        self._api = api
        self._path = _PATHS[kind].format(namespace)
        self._content = "data" if kind == "ConfigMap" else "spec"
        self.store = f"Kubernetes at {api.host} (namespace {namespace})"

    def get(self, name: str, call: _ApiCall | None = None) -> KubernetesObject | None:
        status, answer = self._send(call or _ApiCall.begin(), "GET", name)
        return self._parsed(answer) if status != HTTPStatus.NOT_FOUND else None

    def select(self, label: str, value: str) -> Iterator[KubernetesObject]:
        """Yield the objects with a label. All pages show the same instant."""
        query = {"labelSelector": f"{label}={value}", "limit": str(PAGE)}
        while True:
            _, page = self._send(_ApiCall.begin(), "GET", "", None, **query)
            with self._parsing():
                objects = [KubernetesObject.from_json(document) for document in page["items"] or []]
                query["continue"] = str(page["metadata"].get("continue", ""))
            yield from objects
            if not query["continue"]:
                return

    def put(
        self, key: str, content: Mapping[str, Any], version: str | None, write: str = "", **metadata: Any
    ) -> KubernetesObject:
        """Replace a key's object of this version, or with None create it.

        :param write: a new id for this write, by which it is recognized if its answer gets lost.
        :raises StoreConflictError: it has another version.
        """
        name = object_name(key)
        write = write or secrets.token_hex(8)
        call = _ApiCall.begin()
        metadata["annotations"] = {**metadata.get("annotations", {}), _KEY: key, _WRITE: write}
        metadata["name"] = name
        body = {"metadata": metadata, self._content: content}
        if version is None:
            status, answer = self._send(call, "POST", "", body)
        elif re.fullmatch("[1-9][0-9]*", version):  # with "" or "0" the server would replace any version
            metadata["resourceVersion"] = version
            status, answer = self._send(call, "PUT", name, body)
        else:
            raise StoreConflictError(key=key)

        if status not in _REFUSED:
            return self._parsed(answer)
        if not call.unanswered:
            raise StoreConflictError(key=key)
        # The conflict may be with our own earlier try, whose answer was lost.
        current = self.get(name, call)
        if current and current.write == write:
            return current
        raise self._in_doubt(key)

    def delete(self, key: str, version: str) -> None:
        """Delete a key's object of this version.

        :raises StoreConflictError: it has another version, or is gone.
        """
        call = _ApiCall.begin()
        condition = {"preconditions": {"resourceVersion": version}}
        status, _ = self._send(call, "DELETE", object_name(key), condition)
        if status in _REFUSED and not call.unanswered:
            raise StoreConflictError(key=key)
        # A try went unanswered. If the object is gone now, that counts as our deletion. If it has another
        # version, we can't tell whether it was deleted in between.
        if status == HTTPStatus.CONFLICT:
            raise self._in_doubt(key)

    def remove(self, name: str, version: str | None = None) -> bool:
        """Delete an object, if it has this version or none is given. Return whether it is gone."""
        condition = {"preconditions": {"resourceVersion": version}}
        status, _ = self._send(_ApiCall.begin(), "DELETE", name, condition)
        return status != HTTPStatus.CONFLICT

    def patch(self, name: str, content: Mapping[str, Any]) -> bool:
        """Set fields of an object, whatever its version. Return False if it does not exist."""
        status, _ = self._send(_ApiCall.begin(), "PATCH", name, {self._content: content})
        return status != HTTPStatus.NOT_FOUND

    def try_out(self) -> None:
        """Check that the server would create an object here, and lists them. Changes nothing."""
        call = _ApiCall.begin()
        self._send(call, "POST", "", {"metadata": {"generateName": "check-"}}, dryRun="All")
        self._send(call, "GET", "", None, limit="1")

    def _send(
        self, call: _ApiCall, method: str, name: str, body: object = None, /, **query: str
    ) -> tuple[int, dict[str, Any]]:
        """Send a request, and repeat it while the server is busy. Each write names its version, so it can't
        take effect twice.

        Return the status and the answer for a success, a conflict or a missing object. Raise otherwise.

        :param call: has the deadline. Its `unanswered` is set here if a try may have taken effect unseen.
        :param name: the object's name; empty to create or list objects.
        """
        path = f"{self._path}/{name}".rstrip("/")
        connection_has_failed = False
        while True:
            time_for_try = call.left if method == "GET" else min(call.left, _WRITE_TRY)
            limit = max(time_for_try, _PAUSE)
            try:
                status, answer = self._api.call(method, path, body, limit, **query)
            except KubernetesApiError as error:
                # A second connection may reach another server. A third would only keep the caller waiting.
                if connection_has_failed or call.left < _PAUSE:
                    raise ClusterStoreUnreachableError(store=self.store, why=error.fields["why"]) from error
                connection_has_failed = True
                call.unanswered = True
                continue

            if status < HTTPStatus.MULTIPLE_CHOICES or status == HTTPStatus.CONFLICT:
                return status, answer
            # A 404 counts only for a named object, and only from the API server, which sends a Status.
            is_missing = status == HTTPStatus.NOT_FOUND and name and answer.get("kind") == "Status"
            if is_missing:
                return status, answer
            why = f"{status} {answer.get('message', '')}"
            if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
                call.unanswered = True
            elif status != HTTPStatus.TOO_MANY_REQUESTS:
                raise KubernetesRefusesError(store=self.store, why=why)
            if call.left < 2 * _PAUSE:
                raise ClusterStoreUnreachableError(store=self.store, why=why)
            time.sleep(_PAUSE.total_seconds())

    def _in_doubt(self, key: str) -> ClusterStoreUnreachableError:
        """Return the error for a write that may have happened before another's. A conflict would have the
        caller make its change a second time.
        """
        why = f"a write of {key} got no answer, and another command has changed it since"
        return ClusterStoreUnreachableError(store=self.store, why=why)

    def _parsed(self, answer: Any) -> KubernetesObject:
        with self._parsing():
            return KubernetesObject.from_json(answer)

    @contextmanager
    def _parsing(self) -> Iterator[None]:
        try:
            yield
        except (LookupError, TypeError, AttributeError) as error:
            why = f"unexpected answer ({type(error).__name__}: {error})"
            raise ClusterStoreUnreachableError(store=self.store, why=why) from error
