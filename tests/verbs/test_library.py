"""libcwverbs.so between a program that behaves like NCCL and a fake libibverbs."""

from __future__ import annotations

import random
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.snapshot.gpu.environment import NEEDED, with_libraries
from cw_snapshot.snapshot.gpu.nccl import plugin_control
from cw_snapshot.snapshot.native import program
from tests.support import fake_nccl
from tests.support.build import compile_c
from tests.support.engine import eventually
from tests.verbs import HERE, build_job

ROUND = "connect write destroy"
Job = Callable[..., list[str]]


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("verbs")
    build_job(folder)
    options = ("-shared", "-fPIC", "-Wno-unused-parameter", f"-Wl,--version-script={HERE / 'fake.map'}")
    shutil.copy(compile_c([HERE / "fake.c"], folder / "libibverbs.so.1", *options), folder / "libmlx5.so.1")
    (folder / "libmlx5.so").symlink_to("libmlx5.so.1")
    (folder / "class/infiniband_verbs/uverbs0").mkdir(parents=True)
    return folder


@pytest.fixture
def job(built: Path, tmp_path: Path) -> Job:
    """Runs steps in the environment of `run --gpu`; returns the lines of stdout, then of stderr."""

    def run(steps: str, variables: str = "") -> list[str]:
        paths = {"LD_LIBRARY_PATH": f"{built}:{tmp_path}", "SYSFS_PATH": str(built), "HOME": str(tmp_path)}
        done = subprocess.run(
            [built / "job", program("libcwverbs.so"), *steps.split()],
            env=NEEDED | paths | dict(word.split("=") for word in variables.split()),
            cwd=tmp_path,
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return (done.stdout + done.stderr).splitlines()

    return run


@pytest.mark.parametrize("fabric", ["", "GRH=1", "ROUTED=1", "LINK=2"])
def test_connects_after_every_move(job: Job, fabric: str) -> None:
    hosts = ["", "HOST=2 LID0=301 LID1=300", "HOST=3 LID0=40000 REVERSED=1", "HOST=1 LID0=300 LID1=301"]
    moves = " ".join(f"event event down down closed {host} up up {ROUND}" for host in hosts)
    assert job(f"open {ROUND} {moves}", fabric) == ["on with us", *(f"round {n}" for n in range(1, 6))]


@pytest.mark.parametrize(
    "variables", ["CACHE=static", "CACHE=static GRH=1", "CACHE=static ROUTED=1", "CACHE=heap LINK=2", ""]
)
def test_a_newer_nccl_may_read_gids_only_once(job: Job, variables: str) -> None:
    hosts = ["", "HOST=2 LID0=301 LID1=300", "HOST=3 LID0=40000", "HOST=1 LID0=300 LID1=301"]
    moves = " ".join(f"event event down {host} up {ROUND}" for host in hosts)
    rounds = job(f"open {ROUND} {moves}", f"VERSION=23207 {variables}")[1:]
    assert rounds == [f"round {n}" for n in range(1, 6)]


def test_a_gid_that_cannot_be_renewed_is_an_error(job: Job) -> None:
    _, first, refusal, second = job(
        f"open down up {ROUND} down HOST=2 up down HOST=1 up {ROUND}", "VERSION=23207 CACHE=heap"
    )
    assert (first, "this NCCL keeps the old one" in refusal, second) == ("round 1", True, "round 2")


def test_event_threads_never_keep_a_device_open(job: Job) -> None:
    assert job("open " + "down closed up " * 200 + ROUND)[1:] == ["round 1"]


def test_a_forked_worker_holds_no_device(job: Job) -> None:
    assert job("open connect fork write destroy down fork")[1:] == ["round 1"]


def test_mlx5_gets_real_contexts_and_missing_features_stay_missing(job: Job) -> None:
    assert job("open features mlx5 down mlx5 up mlx5")[1:] == ["mlx5 0", "mlx5 19", "mlx5 0"]


def test_a_device_in_use_stays_open(job: Job) -> None:
    _, refusal, after = job("open connect down up write destroy down closed")
    assert refusal.startswith("down: RDMA device mlx5_1 still has 2 ")
    assert after == "round 1"


@pytest.mark.parametrize(
    ("wrong", "right", "why"),
    [
        ("DEVICES=1", "DEVICES=2", "no RDMA device mlx5_1"),
        ("ERRNO=13", "ERRNO=0", "mlx5_1 can't be opened: Permission denied"),
        ("STATE=1", "STATE=4", "port 1 of RDMA device mlx5_1 is not active"),
        ("LINK=2", "LINK=1", "another link layer"),
        ("MTU=3", "MTU=5", "smaller MTU"),
        ("PREFIX=9 LID0=5", "LID0=300", "subnet prefix"),
    ],
)
def test_a_host_that_does_not_fit(job: Job, wrong: str, right: str, why: str) -> None:
    _, refusal, after = job(f"open down HOST=2 {wrong} up {right} up {ROUND}")
    assert why in refusal
    assert after == "round 1"


def test_a_dead_port_does_not_fail_a_take(job: Job) -> None:
    assert job("open STATE=1 down up") == ["on with us"]


@pytest.mark.parametrize(
    ("variables", "verdict", "why"),
    [
        ("NCCL_IB_DISABLE=0", "on with us", ""),
        ("NCCL_IB_DISABLE=1", "off without us", ""),
        ("SYSFS_PATH=/nowhere", "off without us", ""),
        ("VERSION=23004", "off without us", "needs NCCL 2.30.7"),
        ("VERSION=22907 NCCL_IB_DISABLE=00", "off without us", "stays off"),
        ("VERSION=22907 NCCL_IB_DISABLE=0", "on without us", "no snapshot is possible"),
        ("VERSION=22907", "off without us", "NCCL RUNS ON TCP"),
        ("VERSION=22907 NCCL_NET=IB", "off without us", "NCCL WILL FAIL"),
        ("VERSION=22907 NCCL_NET=socket", "off without us", ""),
        ("NCCL_NET_PLUGIN=/opt/libnccl-net-cwsnap.so", "off without us", ""),
        ("NCCL_NET_PLUGIN=/opt/cwsnap/libnccl-net.so", "off without us", "net plugin"),
        ("NCCL_GIN_PLUGIN=other", "off without us", "GIN or RMA plugin"),
        ("NCCL_GIN_TYPE=3", "off without us", "NCCL_GIN_TYPE"),
        ("NCCL_IBVERBS_LIB=libother.so", "off without us", "another library"),
        ("LD_PRELOAD=libibverbs.so.1", "off without us", "linked against"),
    ],
)
def test_infiniband_is_on_only_where_it_is_certain(job: Job, variables: str, verdict: str, why: str) -> None:
    first, *said = job("", variables)
    assert first == verdict
    assert why in said[0] if why else not said
    assert not said or "--gpu then keeps RDMA by itself" in said[1]


@pytest.mark.parametrize(
    ("text", "lacking"),
    [
        ("ibv_query_pkey", False),
        ("mlx5dv_devx_obj_create", False),
        ("ibv_query_future failed", False),
        ("ibv_query_future", True),
        ("mlx5dv_future", True),
    ],
)
def test_a_newer_nccl_that_asks_for_a_verb(job: Job, tmp_path: Path, text: str, lacking: bool) -> None:
    (source := tmp_path / "newer.c").write_text(
        f'const char *wanted = "{text}"; int ncclGetVersion(int *version) {{ return *version = 29900, 0; }}'
    )
    newer = compile_c([source], tmp_path / "newer.so", "-shared", "-fPIC")
    first, *said = job("", f"NEWER_NCCL={newer}")
    assert first == ("off without us" if lacking else "on with us")
    assert f"InfiniBand stays off: this NCCL asks for {text}," in said[0] if lacking else not said


def test_damaged_section_headers_crash_no_job(job: Job, tmp_path: Path) -> None:
    """The loader does not read them, so such an NCCL still runs."""
    (source := tmp_path / "newer.c").write_text(
        'const char *name = "nccl"; int ncclGetVersion(int *version) { return *version = 29900, 0; }'
    )
    newer = compile_c([source], tmp_path / "newer.so", "-shared", "-fPIC")
    whole = newer.read_bytes()
    headers = int.from_bytes(whole[40:48], "little")  # e_shoff
    chance = random.Random(1)  # noqa: S311
    verdicts = set()
    for _ in range(30):
        damaged = bytearray(whole)
        for place in chance.sample(range(headers, len(whole)), chance.choice([4, 40, 400])):
            damaged[place] = chance.randrange(256)
        newer.write_bytes(damaged)
        first, *said = job("", f"NEWER_NCCL={newer}")
        assert first == "on with us" or "can't be searched" in said[0]
        verdicts.add(first)
    assert len(verdicts) == 2


def test_a_plugin_that_nccl_would_find_by_itself(job: Job, built: Path, tmp_path: Path) -> None:
    shutil.copy(built / "libmlx5.so.1", tmp_path / "libnccl-net.so")
    assert job("")[0] == "off without us"
    assert job("", "NCCL_NET_PLUGIN=none") == ["on with us"]


@pytest.mark.parametrize("line", ["NCCL_IB_DISABLE=1", "NCCL_NET_PLUGIN=sharp"])
def test_nccls_configuration_file_counts(job: Job, tmp_path: Path, line: str) -> None:
    (tmp_path / ".nccl.conf").write_text(f"#{line}\n")
    assert job("") == ["on with us"]
    (tmp_path / ".nccl.conf").write_text(f"{'x' * 9000}\n\n=\n{line}\r\n")
    assert job("")[0] == "off without us"


def test_devices_go_down_and_up_with_the_communicators(built: Path, tmp_path: Path) -> None:
    command = [built / "job", fake_nccl.build(tmp_path)["nccl"], "open", "pause", *ROUND.split()]
    environment = with_libraries(NEEDED) | {"LD_LIBRARY_PATH": str(built), "SYSFS_PATH": str(built)}

    def ask(line: str = "status") -> Any:
        return plugin_control.request(rank.pid, line, kind="nccl")

    def holds_devices() -> bool:
        return "/uverbs0" in Path(f"/proc/{rank.pid}/maps").read_text()

    with subprocess.Popen(command, env=environment, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as rank:
        try:
            eventually("open devices", (tmp_path / "paused").exists)
            assert holds_devices()
            assert ask("freeze 600000")["verbs"]
            ask("prepare")
            eventually("a new id", lambda: ask()["comms"][0].get("fresh"))
            ask("arm 60000 {id}={fresh}".format(**ask()["comms"][0]))
            ask("down")
            eventually("DOWN", lambda: ask()["state"] == "down")
            assert not holds_devices()
            ask("resume")
            eventually("UP", lambda: ask()["state"] == "running")
            (tmp_path / "paused").unlink()
            assert rank.communicate(timeout=60)[0] == "on with us\nround 1\n"
        finally:
            rank.kill()
