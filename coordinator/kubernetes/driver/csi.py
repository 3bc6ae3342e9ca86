"""The CSI driver of one inline volume: the node's folder with cw-standby.

Pod Security's `restricted` forbids hostPath, and a claim would have to be made in each namespace. The driver
registers itself on the same socket, so it needs no second image.
"""

from __future__ import annotations

import ctypes
import errno
import logging
import os
from collections.abc import Callable
from pathlib import Path

import grpc

from cw_snapshot._system.libc import LIBC, check
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.kubernetes.admission.wrapping import DRIVER
from cw_snapshot.coordinator.kubernetes.driver import kubelet_subset_pb2 as kubelet
from cw_snapshot.coordinator.kubernetes.driver.prefetching import PodPrefetches
from cw_snapshot.errors import CwError, UsageError

_log = logging.getLogger(__name__)
_MS_BIND = 4096
_MNT_DETACH = 2
_UMOUNT_NOFOLLOW = 8
_THREADS = 32
"""Each pod that is delayed holds one."""
_LONGEST_CALL = 90
"""In seconds. The kubelet ends a call after two minutes, and backs off after each call that has failed."""
_DELAY_POLL = 3


class StandbyVolume:
    """Each method answers the kubelet's call of that name, and may be repeated.

    Invariant: no pod can write the folder, whose program all pods of the node run.

    :param source: a read-only mount of the folder. Its binds are read-only from the start; a later remount
        would not reach the node's mount namespace.
    :param must_delay: says by a pod's namespace and name whether it is to wait. The kubelet starts none of a
        pod's containers before it has all its volumes.
    """

    def __init__(
        self, source: Path, node: str, must_delay: Callable[[str, str], bool], prefetches: PodPrefetches
    ) -> None:
        if not os.statvfs(source).f_flag & os.ST_RDONLY:
            raise UsageError(what=f"{source} is writable; --read-only-dir needs a read-only mount")
        self._source = source
        self._node = node
        self._must_delay = must_delay
        self._prefetches = prefetches

    def get_info(self, _request: bytes) -> bytes:
        return kubelet.PluginInfo(
            type="CSIPlugin", name=DRIVER, supported_versions=["1.0.0"]
        ).SerializeToString()

    def notify_registration_status(self, request: bytes) -> bytes:
        status = kubelet.RegistrationStatus.FromString(request)
        if not status.plugin_registered:
            _log.warning("the kubelet has not registered the driver, and tries again: %s", status.error)
        return b""

    def node_get_info(self, _request: bytes) -> bytes:
        return kubelet.NodeGetInfoResponse(node_id=self._node).SerializeToString()

    def publish(self, request: bytes) -> bytes:
        volume = kubelet.NodePublishVolumeRequest.FromString(request)
        if not volume.readonly:  # the runtime would make the container's mount writable again
            raise PermissionError(errno.EROFS, f"a volume of {DRIVER} needs `readOnly: true` beside `driver`")
        target = Path(volume.target_path)
        target.mkdir(exist_ok=True)
        if not target.samefile(self._source):
            # Only a CSIDriver with `podInfoOnMount` is told these.
            namespace = volume.volume_context.get("csi.storage.k8s.io/pod.namespace")
            pod = volume.volume_context.get("csi.storage.k8s.io/pod.name")
            if namespace and pod:
                self._delay(namespace, pod)
                self._prefetches.begin(target, namespace, pod)
            check(
                LIBC.mount(bytes(self._source), bytes(target), None, ctypes.c_ulong(_MS_BIND), None), "mount"
            )
        return b""

    def _delay(self, namespace: str, pod: str) -> None:
        deadline = runtime.monotonic() + _LONGEST_CALL
        with dropping(CwError):  # a pod must start also while the API server is away
            while self._must_delay(namespace, pod):
                if runtime.monotonic() > deadline:
                    raise BlockingIOError(errno.EAGAIN, "the pod waits until its job's evicted pod is saved")
                runtime.sleep(_DELAY_POLL)

    def unpublish(self, request: bytes) -> bytes:
        target = Path(kubelet.NodeUnpublishVolumeRequest.FromString(request).target_path)
        self._prefetches.end_for_volume(target)
        # The result is ignored: the call fails if nothing is mounted. If it fails otherwise, so will rmdir.
        LIBC.umount2(bytes(target), _MNT_DETACH | _UMOUNT_NOFOLLOW)
        with dropping(FileNotFoundError):
            target.rmdir()
        return b""


def serve_kubelet(volume: StandbyVolume, kubelet_folder: Path) -> grpc.Server:
    """Start to serve on a socket in the folder that the kubelet watches for plugins."""
    services: dict[str, dict[str, Callable[[bytes], bytes]]] = {
        "pluginregistration.Registration": {
            "GetInfo": volume.get_info,
            "NotifyRegistrationStatus": volume.notify_registration_status,
        },
        "csi.v1.Node": {
            "NodeGetInfo": volume.node_get_info,
            "NodeGetCapabilities": lambda _: b"",
            "NodePublishVolume": volume.publish,
            "NodeUnpublishVolume": volume.unpublish,
        },
    }
    server = grpc.server(runtime.thread_pool(_THREADS))
    for service, methods in services.items():
        handlers = {name: _handler(method) for name, method in methods.items()}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, handlers)])
    server.add_insecure_port(f"unix:{kubelet_folder / 'plugins_registry' / DRIVER}.sock")
    server.start()
    return server


def _handler(method: Callable[[bytes], bytes]) -> grpc.RpcMethodHandler[bytes, bytes]:
    def handle(request: bytes, context: grpc.ServicerContext) -> bytes:
        try:
            return method(request)
        except OSError as error:  # the kubelet shows it as an Event of the pod
            _log.warning("%s has failed: %s", method.__name__, error)
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, str(error))

    return grpc.unary_unary_rpc_method_handler(handle)
