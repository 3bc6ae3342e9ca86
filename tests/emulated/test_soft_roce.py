"""libcwverbs.so on the real rdma-core and the kernel's soft-RoCE, through criu."""

from __future__ import annotations

import platform
from pathlib import Path

import pytest

from cw_snapshot.snapshot.gpu.environment import NEEDED
from cw_snapshot.snapshot.native import native_dir
from tests.emulated import debian, machine
from tests.verbs import build_job

pytestmark = [pytest.mark.slow]

MODULES = ("crc32_generic", "rdma_rxe", "dummy", "nf_tables", "unix_diag", "tcp_diag", "veth", "tun")
SCRIPT = """
trap 'cat out; dmesg | tail -5; grep Error *.log || true' EXIT
plug_in() {
    /usr/bin/ip link add wire type dummy
    ip address add 10.9.$1.1/24 dev wire
    ip link set wire up
    rdma link add rxe0 type rxe netdev wire
    until grep -q 0a09:0${1}01 /sys/class/infiniband/rxe0/ports/1/gids/1; do sleep 0.1; done
}
wait_for_pause() {
    until [ -e paused ]; do kill -0 $job; sleep 0.1; done
}

plug_in 1
setsid /job /libcwverbs.so open mlx5 connect fork write destroy pause \
    down closed pause up connect write destroy \
    down closed pause up connect write '!ip address add 10.8.0.1/24 dev wire' event pause >out 2>&1 &
job=$!
wait_for_pause
criu dump -t $job -o open.log || echo "criu refuses the open device"
for host in 2 3; do
    rm paused
    wait_for_pause
    criu dump -t $job -o dump.log
    wait $job || true
    while [ -e /proc/$job ]; do sleep 0.1; done
    rdma link delete rxe0
    ip link delete wire
    plug_in $host
    criu restore -d -o restore.log
done
rm paused
wait_for_pause
"""


def test_a_restored_job_writes_over_a_new_device_with_a_new_address(tmp_path: Path) -> None:
    printed = machine.run(
        debian.KERNELS[f"{platform.machine()}-6.1"],
        f"export NCCL_IB_DISABLE={NEEDED['NCCL_IB_DISABLE']}{SCRIPT}",
        tmp_path / "console",
        modules=MODULES,
        packages=["criu", "ibverbs-providers", "iproute2"],
        files={"/job": build_job(tmp_path), "/libcwverbs.so": native_dir() / "libcwverbs.so"},
        seconds=600,
    )
    for line in ("on with us", "criu refuses the open device", "round 3"):
        assert line in printed
