"""The admission webhook, for clusters that have no MutatingAdmissionPolicy.

It allows every pod and workload, and has no rights. Whoever else calls it learns only whether a run that they
can name is steered.
"""

from __future__ import annotations

import base64
import json
import logging
import re
import socket
import ssl
from datetime import timedelta
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.kubernetes.admission import affinity, failure_policy, nccl_plugins, resume_mark
from cw_snapshot.coordinator.kubernetes.admission.wrapping import patch_for
from cw_snapshot.coordinator.protocol.acceptor import Acceptor
from cw_snapshot.coordinator.protocol.tls import CertificateError
from cw_snapshot.coordinator.records.kubernetes.owners import JOB, owner_kind_of

_log = logging.getLogger(__name__)
LARGEST_REVIEW = 4 << 20
"""In bytes. The API server takes no pod of more than 3 MiB."""
_CALL = timedelta(seconds=5)
RESUME_PATH = "/resume"
"""The chart sends there the workloads that ask for a snapshot."""
PLUGINS_PATH = "/nccl-plugins/"
"""The chart sends there the pods that are to get plugins for NCCL. The keys follow, between slashes."""


def answer_to(review: Any, path: str, save_seconds: int, steering: Path | None = None) -> dict[str, Any]:
    """Answer an admission.k8s.io/v1 AdmissionReview of a new pod, or of a new or changed workload.

    :param steering: the folder in which the kubelet keeps the ConfigMap `steering`.
    """
    request = review["request"]
    response = {"uid": request["uid"], "allowed": True}
    if path == RESUME_PATH:
        patch = _resume_patch(request["object"], request.get("oldObject"))
    elif path.startswith(PLUGINS_PATH):
        keys = path.removeprefix(PLUGINS_PATH).replace("-", "_").split("/")
        patch = nccl_plugins.patch_for(request["object"], keys)
    elif owner_kind_of(request["object"]):  # the chart sends workloads here only with `ignoreDisruptions`
        patch = failure_policy.patch_for(request["object"], is_new=request["operation"] == "CREATE")
    else:
        patch = patch_for(request["object"], save_seconds)
        if steering:
            patch += affinity.patch_for(request["object"], request["namespace"], partial(_entry_in, steering))
    if patch:
        response |= {"patchType": "JSONPatch", "patch": base64.b64encode(json.dumps(patch).encode()).decode()}
    return {"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response}


def _resume_patch(workload: Any, old: Any) -> list[dict[str, Any]]:
    if not resume_mark.needs_mark(workload, old):
        return []
    marked = resume_mark.marked(workload, is_new=not old)
    patch = [{"op": "add", "path": "/spec", "value": marked["spec"]}]
    return patch + (failure_policy.refusal_patch_for(marked, old) if owner_kind_of(workload) is JOB else [])


def _entry_in(folder: Path, key: str) -> str:
    # The key has a pod's labels, which nothing has validated yet.
    if re.fullmatch(r"[\w-][\w.-]*", key, re.ASCII):
        with dropping(OSError):
            return (folder / key).read_text()
    return ""


class AdmissionHandler(BaseHTTPRequestHandler):
    """Serves one request."""

    def __init__(self, connection: socket.socket, save_seconds: int, steering: Path | None = None) -> None:
        self._save_seconds = save_seconds
        self._steering = steering
        super().__init__(connection, connection.getpeername(), None)  # type: ignore[arg-type]

    def do_POST(self) -> None:
        try:
            size = int(self.headers.get("Content-Length", ""))
            if not 0 <= size <= LARGEST_REVIEW:
                self.send_error(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
                return
            review = json.loads(self.rfile.read(size))
            path = self.path.partition("?")[0]
            body = json.dumps(answer_to(review, path, self._save_seconds, self._steering)).encode()
        except (ValueError, LookupError, TypeError, AttributeError, ArithmeticError, RecursionError) as error:
            # Pods are validated after us. The API server ignores our failure, and names the mistake.
            _log.info("an object is left alone, because it can't be read: %s", type(error).__name__)
            self.send_error(HTTPStatus.BAD_REQUEST)
            return
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object, **__: object) -> None:
        """Log no requests: the pods themselves show what was done."""


def serve_webhook(
    listener: socket.socket, certificates: Path, save_seconds: int, steering: Path | None = None
) -> None:
    """Serve until the listener is shut down.

    :raises CertificateError: the folder has no usable tls.crt and tls.key.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(certificates / "tls.crt", certificates / "tls.key")
    except OSError as error:
        raise CertificateError(path=certificates / "tls.crt", why=error) from error

    def serve(connection: socket.socket) -> None:
        # TLS takes over the socket's descriptor. Give it a copy, because the acceptor needs the original to
        # disconnect a slow client.
        with context.wrap_socket(connection.dup(), server_side=True) as encrypted:
            AdmissionHandler(encrypted, save_seconds, steering)

    Acceptor(listener, serve, _CALL).run()
