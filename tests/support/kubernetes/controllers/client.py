"""The controllers' access to the API server."""

from __future__ import annotations

import json
import logging
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

from tests.support.kubernetes.cluster import API_ADDRESS
from tests.support.kubernetes.controllers.kinds import API_VERSIONS, kind_field, kind_of, plural
from tests.support.kubernetes.controllers.objects import is_terminating

_LOG = logging.getLogger(__name__)


class ControllerRequestError(Exception):
    """The API server refused a request, or did not answer."""


def _collection(api_version: str, kind: str, namespace: str | None = None) -> str:
    root = "apis" if "/" in api_version else "api"
    scope = f"/namespaces/{namespace}" if namespace else ""
    return f"/{root}/{api_version}{scope}/{plural(kind)}"


class WatchingClient:
    """Writes as the administrator, and reads from a copy that follows the cluster change by change.

    Polling would be too kind: an evicted pod shows its exit code only for a moment before it is gone, and
    that code can end a PyTorchJob.
    """

    def __init__(self, folder: Path) -> None:
        self._token = json.loads((folder / "kubeconfig").read_text())["users"][0]["user"]["token"]
        self._trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._trust.load_verify_locations(folder / "pki/ca.pem")
        self._changes: SimpleQueue[tuple[str, str, Any]] = SimpleQueue()
        self._by_kind_and_uid: dict[str, dict[str, Any]] = {}

    def start_watching(self) -> None:
        """Watch all kinds, and return when each has been listed."""
        for kind in API_VERSIONS:
            threading.Thread(target=self._watch, args=[kind], daemon=True).start()
        while len(self._by_kind_and_uid) < len(API_VERSIONS):
            self.take_next_change()

    def take_next_change(self) -> None:
        """Apply the next change to the copy, if it comes within a second."""
        try:
            kind, change, content = self._changes.get(timeout=1)
        except Empty:
            return
        if change == "LISTED":
            self._by_kind_and_uid[kind] = {}
            for item in content:
                self._remember({"apiVersion": API_VERSIONS[kind], "kind": kind_field(kind), **item})
        elif change == "DELETED":
            self._by_kind_and_uid[kind].pop(content["metadata"]["uid"], None)
        else:
            self._remember(content)

    def every(self, kind: str) -> list[Any]:
        return list(self._by_kind_and_uid[kind].values())

    def named(self, kind: str, namespace: str | None, name: str) -> Any:
        """Return an object, or None if it does not exist."""
        namesakes = (item for item in self.every(kind) if item["metadata"]["name"] == name)
        return next((item for item in namesakes if item["metadata"].get("namespace") == namespace), None)

    def children(self, owner: Any, kind: str) -> dict[str, Any]:
        """The objects of a kind that belong to `owner`, by their names."""
        return {
            item["metadata"]["name"]: item
            for item in self.every(kind)
            for reference in item["metadata"].get("ownerReferences", [])
            if reference["uid"] == owner["metadata"]["uid"]
        }

    def create(self, target: Any) -> None:
        self._remember(self._write("POST", target, "", target))

    def patch(self, target: Any, patch: dict[str, Any], subresource: str = "") -> None:
        metadata = target["metadata"]
        body = {"metadata": {"uid": metadata["uid"]}, **patch}
        self._remember(self._write("PATCH", target, f"/{metadata['name']}{subresource}", body))

    def delete(self, target: Any, propagation: str = "Background") -> None:
        """Delete an object, unless that has begun."""
        if not is_terminating(target):
            options = {"propagationPolicy": propagation, "preconditions": {"uid": target["metadata"]["uid"]}}
            self._remember(self._write("DELETE", target, f"/{target['metadata']['name']}", options))

    def _remember(self, item: Any) -> None:
        """Keep the newer version of a watched object, since the answer to a write overtakes the watch."""
        known = self._by_kind_and_uid.get(kind_of(item))
        if known is not None:
            uid = item["metadata"]["uid"]
            versions = (item, known.get(uid, item))
            known[uid] = max(versions, key=lambda version: int(version["metadata"]["resourceVersion"]))

    def _write(self, method: str, target: Any, suffix: str, body: Any) -> Any:
        path = _collection(target["apiVersion"], target["kind"], target["metadata"].get("namespace")) + suffix
        _LOG.info("%s %s %s", method, path, target["metadata"]["name"] if method == "POST" else body)
        with self._request(method, path, body) as answer:
            return json.load(answer)

    def _watch(self, kind: str) -> None:
        path = _collection(API_VERSIONS[kind], kind)
        while True:
            try:
                with self._request("GET", path) as answer:
                    listing = json.load(answer)
                self._changes.put((kind, "LISTED", listing["items"]))
                version = listing["metadata"]["resourceVersion"]
                with self._request("GET", f"{path}?watch=true&resourceVersion={version}") as answer:
                    for event in map(json.loads, answer):
                        if event["type"] == "ERROR":
                            break
                        self._changes.put((kind, event["type"], event["object"]))
            except ControllerRequestError as error:
                _LOG.warning("%s", error)
            time.sleep(1)

    @contextmanager
    def _request(self, method: str, path: str, body: Any = None) -> Iterator[HTTPResponse]:
        media = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": media}
        try:
            with closing(HTTPSConnection(API_ADDRESS, context=self._trust)) as connection:
                connection.request(method, path, None if body is None else json.dumps(body), headers)
                answer = connection.getresponse()
                if answer.status >= 300:
                    raise ControllerRequestError(f"{method} {path} failed: {answer.read().decode().strip()}")
                yield answer
        except (OSError, HTTPException, json.JSONDecodeError) as error:
            raise ControllerRequestError(f"{method} {path} failed: {error!r}") from error
