"""Asks containerd for a container's image, which its OCI bundle doesn't name.

That takes two calls of containerd's gRPC API (api/services/containers/v1 and snapshots/v1). We encode them by
their protobuf field numbers, which are stable. A child process makes the calls, because gRPC's threads don't
survive a fork, and our callers fork.
"""

from __future__ import annotations

import errno
import json
import os
import subprocess
import sys
from functools import lru_cache
from pathlib import Path

_PATIENCE = 60
"""The timeout of each gRPC call to containerd, in seconds."""

# Protobuf field numbers. Each response has one field, which holds a container or a snapshot's description.
_RESPONSE_BODY = 1
_CONTAINER_IMAGE = 3
_CONTAINER_SNAPSHOTTER = 6
_CONTAINER_SNAPSHOT_KEY = 7
_SNAPSHOT_PARENT = 2


@lru_cache(maxsize=256)
def image(socket: Path, namespace: str, container: str) -> tuple[str, str]:
    """Return the name of a container's image, and the OCI chain id of its layers. Only the chain id
    identifies the image for sure: the name may have been given to another image since the container started.

    :raises OSError: containerd doesn't answer, or doesn't know the container.
    """
    command = [sys.executable, "-I", __file__, str(socket), namespace, container]
    process = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", check=False
    )
    if process.returncode:
        raise OSError(errno.EIO, process.stderr.strip().rpartition("\n")[2], str(socket))
    name, digest = json.loads(process.stdout)
    return name, digest


def _ask(socket: str, namespace: str, container: str) -> tuple[str, str]:
    import grpc
    from google.protobuf.any_pb2 import Any as TwoStrings
    from google.protobuf.empty_pb2 import Empty
    from google.protobuf.unknown_fields import UnknownFieldSet

    def fields(message: bytes) -> dict[int, bytes]:
        # `Empty` declares no fields, so protobuf keeps all of them as unknown ones, by number.
        parsed = UnknownFieldSet(Empty.FromString(message))
        return {parsed[index].field_number: parsed[index].data for index in range(len(parsed))}

    def call(method: str, first: str, second: bytes = b"") -> dict[int, bytes]:
        # Our requests have strings in the fields 1 and 2, so protobuf's `Any` encodes them too.
        request = TwoStrings(type_url=first, value=second).SerializeToString()
        send: grpc.UnaryUnaryMultiCallable[bytes, bytes]
        send = channel.unary_unary(f"/containerd.services.{method}")
        response = send(request, _PATIENCE, (("containerd-namespace", namespace),))
        return fields(fields(response)[_RESPONSE_BODY])

    # A socket's address holds only 107 bytes.
    address = f"unix:/proc/self/fd/{os.open(socket, os.O_PATH)}"
    with grpc.insecure_channel(address, [("grpc.default_authority", "localhost")]) as channel:
        try:
            record = call("containers.v1.Containers/Get", container)
            name = record.get(_CONTAINER_IMAGE, b"")
            snapshotter = record.get(_CONTAINER_SNAPSHOTTER, b"")
            key = record.get(_CONTAINER_SNAPSHOT_KEY, b"")
            parent = b""
            if key:  # the parent of the container's writable layer is named by the image's chain id
                layer = call("snapshots.v1.Snapshots/Stat", snapshotter.decode(), key)
                parent = layer.get(_SNAPSHOT_PARENT, b"")
        except grpc.RpcError as error:
            sys.exit(f"containerd: {error.details()}")
    return name.decode(), parent.decode()


if __name__ == "__main__":
    json.dump(_ask(*sys.argv[1:]), sys.stdout)
