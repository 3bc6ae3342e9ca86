"""A client of the API server that logs in with a token, by default that of the pod's service account.

Source: "Accessing the Kubernetes API from a Pod" and "Kubernetes API Concepts" in Kubernetes' documentation.
"""

from __future__ import annotations

import json
import os
import select
import socket
import ssl
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cache
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote, urlencode

from cw_snapshot.errors import CwError, ExitCode

T = TypeVar("T")

_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_CALL = timedelta(seconds=10)
_LARGEST = 256 << 20
"""The size limit of a response, in bytes."""
_IDLE = timedelta(seconds=30)
"""How long an unused connection is kept. Load balancers forget idle ones without a word to either end."""
PAGE = 2000
"""How many objects of a list one request asks for. That many pods are about 20 MB."""
_PAGE_TIME = timedelta(seconds=30)
"""Kubernetes' own objective for the latency of a list."""


class NotInPodError(CwError):
    """The Kubernetes API server is unknown: KUBERNETES_SERVICE_HOST or KUBERNETES_SERVICE_PORT is not set.

    Fix: run this command in the agent's pod; see docs/guides/kubernetes-cluster.md.
    """

    code = "not-in-pod"
    exit_code = ExitCode.USAGE


class KubernetesApiError(CwError):
    """The Kubernetes API server at {host} did not provide {path}: {why}

    Fix: check that this pod can reach the API server, and that the pod's service account has the roles in
    deploy/kubernetes/templates/rbac.yaml.
    """

    code = "kubernetes-api"
    exit_code = ExitCode.UNREACHABLE


@dataclass(frozen=True, slots=True)
class KubernetesApi:
    """A thread-safe client for one API server. It reuses connections, never uses a proxy and does not follow
    redirects.
    """

    host: str
    port: int
    authority: Path = _ACCOUNT / "ca.crt"
    token_file: Path = _ACCOUNT / "token"
    """The kubelet rotates the token, so each call reads it."""
    limit: timedelta = _CALL
    """The timeout for connecting and the whole response."""
    _idle: deque[tuple[float, HTTPSConnection]] = field(
        default_factory=deque, init=False, repr=False, compare=False
    )
    """The open connections that no call uses, each with the monotonic time of its last use."""

    @staticmethod
    def in_cluster() -> KubernetesApi:
        """Return the client for the cluster that this pod runs in.

        :raises NotInPodError: we run outside Kubernetes.
        """
        try:
            host = os.environ["KUBERNETES_SERVICE_HOST"]
            port = int(os.environ["KUBERNETES_SERVICE_PORT"])
        except (KeyError, ValueError) as error:
            raise NotInPodError from error
        return _client_of_process(os.getpid(), host, port)

    def get(self, path: str, parse: Callable[[Any], T], *, cached: bool = True, **query: str) -> T | None:
        """Read an object or a list; None if it does not exist.

        :param cached: whether the server's cache may answer. That spares etcd, but may be out of date.
        :raises KubernetesApiError: there is no answer that `parse` understands.
        """
        if cached:
            query["resourceVersion"] = "0"
        with self._request("GET", path, query, self.limit) as answer:
            content = _check_status(answer).read(_LARGEST)
            return None if answer.status == HTTPStatus.NOT_FOUND else parse(json.loads(content))

    def call(
        self, method: str, path: str, body: object, limit: timedelta, /, **query: str
    ) -> tuple[int, dict[str, Any]]:
        """Send one request, and return the status and the object of its answer, whatever the status. A PATCH
        is a JSON merge patch.

        :raises KubernetesApiError: there is no complete answer; the server may have done it all the same.
        """
        with self._request(method, path, query, limit, body) as answer:
            content = answer.read(_LARGEST)
            if answer.status >= HTTPStatus.MULTIPLE_CHOICES and not content.startswith(b"{"):
                return answer.status, {"message": answer.reason}
            return answer.status, {**json.loads(content)}

    def change(self, method: str, path: str, body: object) -> dict[str, Any]:
        """Create, patch or delete an object, and return the answer; empty if the object does not exist.

        :raises KubernetesApiError: the server has refused, or has not answered.
        """
        status, answer = self.call(method, path, body, self.limit)
        if status >= HTTPStatus.MULTIPLE_CHOICES and status != HTTPStatus.NOT_FOUND:
            raise KubernetesApiError(host=self.host, path=path, why=f"{status} {answer.get('message')}")
        return {} if status == HTTPStatus.NOT_FOUND else answer

    def wait_for_change(self, path: str, version: str, longest: timedelta, **query: str) -> None:
        """Return when a list may differ from its resource version `version`, or after `longest`.

        :raises KubernetesApiError: the list can't be watched.
        """
        seconds = f"{longest.total_seconds():.0f}"
        query |= {"watch": "true", "resourceVersion": version, "timeoutSeconds": seconds}
        with self._request("GET", path, query, longest + self.limit) as answer:
            _check_status(answer).read(1)

    def changes_since(self, path: str, version: str, longest: timedelta) -> list[tuple[str, Any]] | None:
        """Watch a list for `longest`, and return the type and the object of each change after its resource
        version `version`. Return None if it must be listed again.

        :raises KubernetesApiError: there is no answer.
        """
        query = {"watch": "true", "resourceVersion": version, "allowWatchBookmarks": "true"}
        query["timeoutSeconds"] = f"{longest.total_seconds():.0f}"
        with self._request("GET", path, query, longest + self.limit) as answer:
            if answer.status in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND, HTTPStatus.GONE):
                return None
            lines = _check_status(answer).read(_LARGEST).splitlines()
            changes = [(str(change["type"]), change["object"]) for change in map(json.loads, lines)]
        return None if any(kind == "ERROR" for kind, _ in changes) else changes

    @contextmanager
    def _request(
        self, method: str, path: str, query: Mapping[str, str], limit: timedelta, body: object = None
    ) -> Iterator[HTTPResponse]:
        """Send a request and yield its response. Errors in reading or parsing that, within the caller's
        block, also become KubernetesApiError.
        """
        end = time.monotonic() + limit.total_seconds()
        reusable = False
        try:
            token = "".join(self.token_file.read_text("utf-8-sig").split())
            content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
            headers = {
                "Authorization": f"Bearer {token}",
                "Content-Type": content_type,
                "User-Agent": "cw-snapshot",
            }
            content = None if body is None else json.dumps(body).encode()
            connection = self._connection(min(limit, self.limit))
            try:
                with _deadline(connection.sock, end):
                    connection.request(method, f"{quote(path)}?{urlencode(query)}", content, headers)
                    with connection.getresponse() as answer:
                        yield answer
                        complete = answer.isclosed() and not answer.will_close
                # Set only here, because `_deadline` may still raise on exit, after it has shut the socket
                # down.
                reusable = complete
            finally:
                if reusable:
                    self._idle.append((time.monotonic(), connection))
                else:
                    connection.close()
        except (OSError, HTTPException) as error:
            raise KubernetesApiError(host=self.host, path=path, why=error) from error
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            why = f"unexpected answer ({type(error).__name__}: {error})"
            raise KubernetesApiError(host=self.host, path=path, why=why) from error

    def _connection(self, limit: timedelta) -> HTTPSConnection:
        """Return an idle connection that is still usable, or else a new one."""
        with suppress(IndexError):  # no idle connection is left
            while True:
                last_used, connection = self._idle.pop()
                # An idle connection becomes readable when the server closes it.
                close_poll = select.poll()
                close_poll.register(connection.sock, select.POLLIN)
                if time.monotonic() - last_used < _IDLE.total_seconds() and not close_poll.poll(0):
                    return connection
                connection.close()
        # Python 3.13's default context refuses the authorities of older clusters (VERIFY_X509_STRICT).
        tls_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls_context.load_verify_locations(cadata=self.authority.read_text("utf-8-sig"))
        connection = HTTPSConnection(self.host, self.port, timeout=limit.total_seconds(), context=tls_context)
        try:
            connection.connect()
        except BaseException:
            connection.close()
            raise
        return connection


def list_pages(
    api: KubernetesApi, path: str, absent: Collection[int] = (HTTPStatus.NOT_FOUND,), /, **query: str
) -> Iterator[dict[str, Any]]:
    """Yield the pages of a list. All show the instant of the first request, since the server would ignore
    `limit` in an answer that may be out of date.

    :param absent: the statuses which mean that there is no such list. It then has no page.
    :raises KubernetesApiError: a page is missing, so the others prove nothing about what they lack (P18).
    """
    query["limit"] = str(PAGE)
    while query.get("continue") != "":
        status, page = api.call("GET", path, None, _PAGE_TIME, **query)
        if status in absent and "continue" not in query:
            return
        if status != HTTPStatus.OK or "items" not in page:
            raise KubernetesApiError(host=api.host, path=path, why=f"{status} {page.get('message')}")
        yield page
        query["continue"] = page["metadata"].get("continue", "")


def list_items(api: KubernetesApi, path: str, /, **query: str) -> Iterator[Any]:
    """Yield the objects of :func:`list_pages`, without their `managedFields`, which are large."""
    for page in list_pages(api, path, **query):
        for api_object in page["items"]:
            api_object["metadata"].pop("managedFields", None)
            yield api_object


@cache
def _client_of_process(_pid: int, host: str, port: int) -> KubernetesApi:
    """Return one client for each process, since a fork must not share its parent's connections."""
    return KubernetesApi(host, port)


def _check_status(answer: HTTPResponse) -> HTTPResponse:
    if answer.status not in (HTTPStatus.OK, HTTPStatus.NOT_FOUND):
        raise HTTPException(f"{answer.status} {answer.reason}")
    return answer


@contextmanager
def _deadline(connection: socket.socket, end: float) -> Iterator[None]:
    """Shut a connection down at a monotonic time. A socket's own timeout would restart with every byte."""
    timed_out = threading.Event()

    def shut_down() -> None:
        timed_out.set()
        with suppress(OSError):
            raw_socket.shutdown(socket.SHUT_RDWR)

    connection.settimeout(None)
    timer = threading.Timer(end - time.monotonic(), shut_down)
    with socket.socket(fileno=os.dup(connection.fileno())) as raw_socket:
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            timer.join()
            if timed_out.is_set():
                raise TimeoutError("no complete answer in time")
