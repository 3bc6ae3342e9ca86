"""Which mounts and files are a runtime's."""

from __future__ import annotations

from pathlib import Path

import pytest

from cw_snapshot.snapshot.containers.mount_checks import check_volumes
from cw_snapshot.snapshot.files.container.changes_format import ChangeEntry, ChangeType
from cw_snapshot.snapshot.files.container.hook_changes import written_by_hooks
from cw_snapshot.snapshot.runtimes.container import Container, Volume

LIB = "/usr/lib/x86_64-linux-gnu"
SECOND = 10**9
CONF = ChangeEntry("/etc/ld.so.conf.d/zz-nvcr-81.conf", ChangeType.FILE)
CACHE = ChangeEntry("/etc/ld.so.cache", ChangeType.FILE, mtime_ns=2 * SECOND)


def codes(root: Path, points: list[str], held: list[str], mounted: tuple[str, ...] = ()) -> list[str]:
    then = {"volumes": [{"source": "/s", "destination": point} for point in points]}
    now = Container("podman", "1", "new", 1, volumes=tuple(Volume(point, "/s") for point in mounted))
    return [finding.code for finding in check_volumes(then, held, now, root)]


def test_the_runtimes_mounts_in_older_snapshots_are_not_missed(tmp_path: Path) -> None:
    points = f"""{LIB}/libcuda.so.570.1 /usr/lib64/libnvidia-ml.so.570.1 {LIB}/vdpau/libvdpau_nvidia.so.570.1
        /usr/bin/nvidia-smi /lib/firmware/nvidia/570.1/gsp_ga10x.bin /etc/vulkan/icd.d/nvidia_icd.json
        /usr/share/nvidia/nvoptix.bin /run/nvidia-persistenced/socket /var/run/nvidia-container-devices/GPU-1
        /var/spool/slurmd/pmix.12.0 /tmp/spmix_appdir_1000_12.0 /usr/local/nvidia""".split()
    assert codes(tmp_path, points, points) == []


@pytest.mark.parametrize("point", ["/data/nvidia", "/opt/libcuda.so.1", f"{LIB}/libcudart.so.12", "/pmix"])
def test_a_users_volume_is_missed(tmp_path: Path, point: str) -> None:
    assert codes(tmp_path, [point], [f"{point}2"]) == ["volume-unused"]
    assert codes(tmp_path, [point], [point]) == ["volume"]


def test_a_file_counts_for_its_innermost_volume(tmp_path: Path) -> None:
    assert codes(tmp_path, ["/a", "/a/b"], ["/a/b/f"], mounted=("/a/b",)) == ["volume-unused"]


@pytest.mark.parametrize(
    ("entries", "held", "left_out"),
    [
        ([CONF, CACHE], [], [CONF, CACHE]),
        ([CONF, CACHE], [CACHE.path], [CONF]),
        ([CACHE], [], []),
        ([CONF, ChangeEntry(CACHE.path, ChangeType.FILE, mtime_ns=600 * SECOND)], [], [CONF]),
        (
            [CONF, CACHE, ChangeEntry("/usr/local/lib/libmine.so.1", ChangeType.FILE, mtime_ns=SECOND)],
            [],
            [CONF],
        ),
        (
            [CONF, CACHE, ChangeEntry("/venv/libmine.so", ChangeType.FILE, mtime_ns=9 * SECOND)],
            [],
            [CONF, CACHE],
        ),
        ([CONF, ChangeEntry("/link", ChangeType.HARDLINK, target=CONF.path)], [], []),
        ([ChangeEntry("/tmp/libcuda.so", ChangeType.SYMLINK, target="libcuda.so.1")], [], []),
        (
            [
                ChangeEntry(
                    f"{LIB}/libcuda.so", ChangeType.SYMLINK, target="/usr/local/cuda/compat/libcuda.so"
                )
            ],
            [],
            [],
        ),
        ([ChangeEntry(f"{LIB}/libcuda.so.1", ChangeType.FILE)], [], []),
    ],
)
def test_what_the_job_wrote_or_holds_stays(
    entries: list[ChangeEntry], held: list[str], left_out: list[ChangeEntry]
) -> None:
    assert written_by_hooks({entry.path: entry for entry in entries}, held) == {
        entry.path for entry in left_out
    }
