"""Asks the container runtime what an image would run.

The admission webhook can't find that out, because it has no credentials for the image's registry.
"""

from __future__ import annotations

import errno
import json
import os

import grpc

from cw_snapshot.coordinator.kubernetes.driver import kubelet_subset_pb2 as cri
from cw_snapshot.snapshot.runtimes.bundles import OciBundle

_CRIO_SOCKET = "/run/crio/crio.sock"
_CALL_SECONDS = 5


def entry_point_of(container: OciBundle, *, has_arguments: bool) -> list[str]:
    """Return the image's ENTRYPOINT, and its CMD unless the pod's `args` replace that.

    :raises OSError: the runtime does not tell.
    """
    monitor = container.monitor
    path = monitor.root / monitor.resolve(monitor.options.get("-address", _CRIO_SOCKET)).lstrip("/")
    socket_fd = os.open(path, os.O_PATH)  # a socket's address holds only 107 bytes
    try:
        with grpc.insecure_channel(
            f"unix:/proc/self/fd/{socket_fd}", [("grpc.default_authority", "localhost")]
        ) as channel:
            config = json.loads(_image_info(channel, container.id))["imageSpec"]["config"]
    except (grpc.RpcError, ValueError, LookupError) as error:
        raise OSError(errno.EIO, f"{container.runtime} does not describe the image: {error!r}") from error
    finally:
        os.close(socket_fd)
    command = list(config.get("Entrypoint") or ())
    if not has_arguments:
        command += config.get("Cmd") or ()
    return command


def _image_info(channel: grpc.Channel, container: str) -> str:
    def call(method: str, request: cri.ContainerStatusRequest | cri.ImageStatusRequest) -> bytes:
        send: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(f"/runtime.v1.{method}")
        return send(request.SerializeToString(), _CALL_SECONDS)

    # By its digest: the image's tag may have moved since the container was made.
    answer = call("RuntimeService/ContainerStatus", cri.ContainerStatusRequest(container_id=container))
    image = cri.ContainerStatusResponse.FromString(answer).status.image_ref
    answer = call("ImageService/ImageStatus", cri.ImageStatusRequest(image={"image": image}, verbose=True))
    return cri.ImageStatusResponse.FromString(answer).info["info"]
