"""Which volumes of a pod stay behind, and who else may write there."""

from __future__ import annotations

import pytest

from cw_snapshot.snapshot.files.container.volumes.rules import VolumeKind, has_other_writers, stays_behind
from cw_snapshot.snapshot.files.container.volumes.take import KnownPaths
from cw_snapshot.snapshot.kernel.mounts import Mount, parse_mounts

POD = "/var/lib/kubelet/pods/u/volumes"


def mount(device: int, source: str, point: str = "/v", kind: str = "ext4", mode: str = "rw") -> Mount:
    (parsed,) = parse_mounts(f"1 1 8:{device} {source} {point} {mode} - {kind} x rw\n".encode())
    return parsed


HOST = [
    mount(1, "/", "/"),
    mount(2, "/", "/mnt/nvme"),
    mount(2, "/pv1", f"{POD}/kubernetes.io~local-volume/pv1"),
    mount(3, "/", f"{POD}/kubernetes.io~csi/pv2/mount"),
    mount(4, "/", "/dev/shm", "tmpfs"),
]


@pytest.mark.parametrize(
    ("kind", "volume", "expected"),
    [
        pytest.param("node", mount(2, "/data"), True, id="hostPath"),
        pytest.param("node", mount(2, "/data", mode="ro"), False, id="read-only"),
        pytest.param("node", mount(4, "/", kind="tmpfs"), True, id="the node's shared memory"),
        pytest.param("node", mount(5, "/", kind="lustre"), False, id="hostPath on Lustre"),
        pytest.param("node", mount(5, "/", kind="fuse.gcsfuse"), False, id="inline bucket"),
        pytest.param("pod", mount(5, "/", kind="nfs4"), True, id="generic ephemeral on NFS"),
        pytest.param("claim", mount(3, "/"), False, id="attached disk"),
        pytest.param("claim", mount(2, "/pv1"), True, id="local volume"),
        pytest.param("claim", mount(2, "/pv1/part"), True, id="its subPath"),
        pytest.param("claim", mount(2, "/pv10"), False, id="beside it"),
    ],
)
def test_what_stays_behind(kind, volume, expected):
    assert stays_behind(VolumeKind(kind), volume, HOST) == expected


@pytest.mark.parametrize(
    ("ours", "theirs", "expected"),
    [
        (mount(2, "/data"), mount(2, "/data"), True),
        (mount(2, "/data"), mount(2, "/data", mode="ro"), False),
        (mount(2, "/data"), mount(2, "/data/theirs"), True),
        (mount(2, "/data"), mount(2, "/"), True),
        (mount(2, "/data"), mount(2, "/database"), False),
        (mount(2, "/data"), mount(1, "/data"), False),
        (mount(1, "/data"), mount(1, "/"), False),
        (mount(1, f"{POD}/v"), mount(1, "/var/lib/kubelet/pods"), False),
        (mount(1, "/var/lib/ssd"), mount(3, "/"), False),
        (mount(1, "/var/log/jobs"), mount(3, "/"), True),
        (mount(1, "/tmp"), mount(3, "/"), True),
        (mount(4, "/", kind="tmpfs"), mount(3, "/"), True),
    ],
)
def test_who_else_may_write(ours, theirs, expected):
    assert has_other_writers(VolumeKind.NODE, ours, [theirs], HOST) == expected


def test_a_path_is_the_jobs_if_it_uses_or_names_it():
    known = KnownPaths(["/v/open/file"], ["/v/work"], {"v/named", "relative", "bare"}.intersection)
    ours = {"/v/open", "/v/work", "/v/named", "/v/work/relative"}
    assert known.among([*ours, "/v/bare", "/v/opener"]) == ours
