"""Serves the webhook for the pods of a LeaderWorkerSet.

LWS v0.7.0 adds ranks in this way, so whatever admits a pod earlier does not see them yet.
"""

from __future__ import annotations

import json
import ssl
import threading
from base64 import b64encode
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any

from tests.support.kubernetes.cluster import API_ADDRESS
from tests.support.kubernetes.controllers.leaderworkerset import PREFIX, admit

NAME = "lws-mutating-webhook-configuration"
"""The API server calls webhooks in the order of these names."""


class _GroupPodHandler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        request = review.pop("request")
        pod = request["object"]
        admit(pod)
        patch = [{"op": "replace", "path": f"/{part}", "value": pod[part]} for part in ("metadata", "spec")]
        review["response"] = {
            "uid": request["uid"],
            "allowed": True,
            "patchType": "JSONPatch",
            "patch": b64encode(json.dumps(patch).encode()).decode(),
        }
        body = json.dumps(review).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def serve(folder: Path) -> dict[str, Any]:
    """Serve in a thread, with the API server's address and certificate; returns the object to register."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "pki/api.pem", folder / "pki/api.key")
    server = ThreadingTCPServer((API_ADDRESS, 0), _GroupPodHandler)
    server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    hook = {
        "name": "pods.leaderworkerset.x-k8s.io",
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "clientConfig": {
            "url": f"https://{API_ADDRESS}:{server.server_address[1]}",
            "caBundle": b64encode((folder / "pki/ca.pem").read_bytes()).decode(),
        },
        "objectSelector": {"matchExpressions": [{"key": f"{PREFIX}name", "operator": "Exists"}]},
        "rules": [
            {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}
        ],
    }
    return {
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "MutatingWebhookConfiguration",
        "metadata": {"name": NAME},
        "webhooks": [hook],
    }
