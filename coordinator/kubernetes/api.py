"""A read-only client of the API server, with the pod's service account.

Source: "Accessing the Kubernetes API from a Pod" and "Kubernetes API Concepts" in Kubernetes' documentation.
"""

from __future__ import annotations

import json
import os
import socket
import ssl
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote, urlencode

from cw_snapshot.errors import CwError, ExitCode

T = TypeVar("T")

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_CALL = timedelta(seconds=10)
_LARGEST = 64 << 20
"""The size limit of a response, in bytes."""


class NotInPodError(CwError):
    """The Kubernetes API server is unknown: KUBERNETES_SERVICE_HOST or KUBERNETES_SERVICE_PORT is not set.

    Fix: run this command in the agent's pod; see docs/guides/kubernetes.md.
    """

    code = "not-in-pod"
    exit_code = ExitCode.USAGE


class KubernetesApiError(CwError):
    """The Kubernetes API server at {host} did not provide {path}: {why}

    Fix: check that this pod can reach it, and has the roles of deploy/kubernetes/base/rbac.yaml.
    """

    code = "kubernetes-api"
    exit_code = ExitCode.UNREACHABLE


@dataclass(frozen=True, slots=True)
class KubernetesApi:
    """A client for one API server. It never uses a proxy and does not follow redirects."""

    host: str
    port: int
    account: Path = ACCOUNT
    """The service account's folder, with `ca.crt` and `token`. The kubelet rotates the token, so each call
    reads it.
    """
    limit: timedelta = _CALL
    """The timeout for connecting, and again for the whole response."""

    @classmethod
    def in_cluster(cls) -> KubernetesApi:
        """Return the client for the cluster that this pod runs in.

        :raises NotInPodError: we run outside Kubernetes.
        """
        try:
            return cls(os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"]))
        except (KeyError, ValueError) as error:
            raise NotInPodError from error

    def get(self, path: str, parse: Callable[[Any], T], **query: str) -> T | None:
        """Read an object or a list from the server's cache, which spares etcd; None if it does not exist.

        :raises KubernetesApiError: there is no answer that `parse` understands.
        """
        with self._request(path, {**query, "resourceVersion": "0"}, self.limit) as answer:
            return None if answer.status == HTTPStatus.NOT_FOUND else parse(json.loads(answer.read(_LARGEST)))

    def wait_for_change(self, path: str, version: str, longest: timedelta, **query: str) -> None:
        """Return when a list may differ from its resource version `version`, or after `longest`.

        :raises KubernetesApiError: the list can't be watched.
        """
        seconds = f"{longest.total_seconds():.0f}"
        query |= {"watch": "true", "resourceVersion": version, "timeoutSeconds": seconds}
        with self._request(path, query, longest + self.limit) as answer:
            answer.read(1)

    @contextmanager
    def _request(self, path: str, query: Mapping[str, str], limit: timedelta) -> Iterator[HTTPResponse]:
        try:
            # Python 3.13's default context refuses the authorities of older clusters (VERIFY_X509_STRICT).
            trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            trust.load_verify_locations(cadata=(self.account / "ca.crt").read_text())
            headers = {"Authorization": f"Bearer {''.join((self.account / 'token').read_text().split())}"}
            server = HTTPSConnection(self.host, self.port, timeout=self.limit.total_seconds(), context=trust)
            with closing(server):
                server.request("GET", f"{quote(path)}?{urlencode(query)}", headers=headers)
                with _deadline(server.sock, limit), server.getresponse() as answer:
                    if answer.status not in (HTTPStatus.OK, HTTPStatus.NOT_FOUND):
                        raise HTTPException(f"{answer.status} {answer.reason}")
                    yield answer
        except (OSError, HTTPException) as error:
            raise KubernetesApiError(host=self.host, path=path, why=error) from error
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            why = f"unexpected answer ({type(error).__name__}: {error})"
            raise KubernetesApiError(host=self.host, path=path, why=why) from error


@contextmanager
def _deadline(connection: socket.socket, limit: timedelta) -> Iterator[None]:
    """Shut a connection down after `limit`. A socket's own timeout would restart with every byte."""
    late = threading.Event()

    def cut() -> None:
        late.set()
        with suppress(OSError):
            plain.shutdown(socket.SHUT_RDWR)

    connection.settimeout(None)
    timer = threading.Timer(limit.total_seconds(), cut)
    with socket.socket(fileno=os.dup(connection.fileno())) as plain:
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            timer.join()
            if late.is_set():
                raise TimeoutError(f"no complete answer in {limit.total_seconds():g} s")
