"""libcwverbs.so under the InfiniBand transport of NVIDIA's newest wheel, on the stand-in for libibverbs.

It fails when a new release wants a verb that we lack, or remembers more of a port. Earlier releases differ
in that, so they run too.
"""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from cw_snapshot.snapshot.gpu.environment import NEEDED
from cw_snapshot.snapshot.native import program
from tests.support.build import compile_c
from tests.support.rdma_fabric import Fabric
from tests.verbs import HERE, own_transport

pytestmark = [pytest.mark.slow, pytest.mark.root]

_SHOW_SYSFS = ("unshare", "-m", "sh", "-c", 'mount --bind "$0" /sys && exec "$@"')


@pytest.fixture(scope="module", params=["", "==2.31.2", "==2.30.7"])
def nccl(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> str:
    tmp_path = tmp_path_factory.mktemp("wheel")
    download = (
        "pip",
        "download",
        "--quiet",
        "--no-deps",
        "--dest",
        tmp_path,
        f"nvidia-nccl-cu13{request.param}",
    )
    subprocess.run([sys.executable, "-m", *download], check=True)
    [path] = tmp_path.glob("*.whl")
    with zipfile.ZipFile(path) as wheel:
        return wheel.extract("nvidia/nccl/lib/libnccl.so.2", tmp_path)


def move(fabric: Fabric, link: str, node: int) -> None:
    """Give the ports what they would have on another node: on RoCE, also at other indexes."""
    fabric.set("*", **{"pkey1": 0, "pkey2": 0, "pkey3": 0, f"pkey{node}": 0x8005})
    for rail, port in enumerate(fabric.ports):
        local, ipv4 = f"fe80::{node}:{rail + 1}", f"::ffff:10.{node}.0.{rail + 1}"
        roce = [(local, 1), (local, 2), *[None] * (2 * node), (ipv4, 1), (ipv4, 2)]
        fabric.set_gids(port, roce if link == "roce" else [(local, 1)])
        fabric.set(port, lid=100 * node + rail, grh_required=node == 3)


@pytest.mark.parametrize("link", ["ib", "roce"])
def test_it_connects_again_with_other_addresses(nccl: str, link: str, tmp_path: Path) -> None:
    fabric = Fabric(tmp_path / "fabric", ["a"], rails=2, link=link, routed=True)
    (source := tmp_path / "table.c").write_text(f"char ncclNetPlugin_v12[{own_transport.TABLE_BYTES}];")
    table = compile_c([source], tmp_path / "table.so", "-shared", "-fPIC")
    variables = {"NCCL_SOCKET_IFNAME": "lo", "SYSFS_PATH": "/sys"}
    variables["NCCL_IB_PKEY_VALUE"] = "0x8005" if link == "ib" else "0xffff"
    variables |= {"NCCL_DEBUG": "WARN", "NCCL_DEBUG_FILE": "/dev/stderr"}
    script = (sys.executable, "-S", HERE / "own_transport.py", nccl, program("libcwverbs.so"), table)
    with subprocess.Popen(
        [*_SHOW_SYSFS, fabric.sysfs("a"), *script],
        env={**os.environ, **NEEDED, **fabric.env("a"), **variables},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as rank:
        assert rank.stdin
        assert rank.stdout
        try:
            for number in (1, 2, 3):
                move(fabric, link, number)
                print(f"message {number}", file=rank.stdin, flush=True)
                assert rank.stdout.readline() == f"message {number}\n"
                assert (fabric.get("*", "contexts"), fabric.get("*", "rx_bytes") > 0) == (0, True)
        finally:
            rank.kill()
    assert not fabric.violations()
