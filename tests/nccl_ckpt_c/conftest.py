"""Ranks that tests steer call by call, under a build of libcwnccl.so with AddressSanitizer and UBSan."""

from __future__ import annotations

import ast
import json
import select
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.snapshot.gpu.nccl.control import validate_status
from cw_snapshot.snapshot.gpu.nccl.plugin_control import control_socket
from cw_snapshot.snapshot.gpu.nccl.status import NcclStatus
from tests.nccl_ckpt_c import hollow
from tests.support import fake_nccl
from tests.support.build import compile_cc
from tests.support.open_files import open_files
from tests.support.shared import shared

HERE = Path(__file__).parent
SOURCES = HERE.parents[1] / "native/nccl_ckpt"
PATIENCE = 60
LONG_MS = 600_000


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


class Rank:
    """A puppet.py. Calling it evaluates an expression there."""

    def __init__(self, environment: dict[str, str], log: Path) -> None:
        command, pipe = [sys.executable, "-IS", str(HERE / "puppet.py")], subprocess.PIPE
        with log.open("a") as errors:
            self.process = subprocess.Popen(command, env=environment, stdin=pipe, stdout=pipe, stderr=errors)

    def begin(self, text: str) -> None:
        assert self.process.stdin
        self.process.stdin.write(text.encode() + b"\n")
        self.process.stdin.flush()

    def value(self) -> Any:
        assert self.process.stdout
        assert select.select([self.process.stdout], [], [], PATIENCE)[0]
        return ast.literal_eval(self.process.stdout.readline().decode())

    def __call__(self, text: str) -> Any:
        self.begin(text)
        return self.value()

    @cached_property
    def address(self) -> str:
        until(lambda: control_socket(self.process.pid, "nccl"))
        return str(control_socket(self.process.pid, "nccl")).replace("@", "\0")

    def connect(self) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(PATIENCE)
        connection.connect(self.address)
        return connection

    def raw(self, line: bytes) -> NcclStatus:
        with self.connect() as connection, connection.makefile() as answer:
            connection.sendall(line + b"\n")
            return dict(json.load(answer))

    def tell(self, line: str = "status") -> NcclStatus:
        answer = self.raw(line.encode())
        assert "error" not in answer
        return validate_status(answer)

    def reach(self, state: str) -> NcclStatus:
        until(lambda: self.tell()["state"] == state)
        return self.tell()

    def files(self) -> int:
        """The stand-in has one for each living communicator."""
        return sum("/shm/nccl-" in name for name in open_files(self.process.pid))


Start = Callable[..., Rank]


def each(ranks: Sequence[Rank], text: str) -> list[Any]:
    for number, rank in enumerate(ranks):
        rank.begin(f"me = {number}; {text}")
    return [rank.value() for rank in ranks]


def join(ranks: Sequence[Rank], name: str, config: str = "None") -> None:
    each(ranks, f"{name} = init(bytes({ranks[0]('list(new_id())')}), me, {len(ranks)}, {config}); 0")
    until(lambda: not any(each(ranks, f"ask('CommGetAsyncError', {name})")))


def prepare(ranks: Sequence[Rank], lease_ms: int = LONG_MS) -> list[str]:
    """Freezes ranks that are at a cut. Returns the ID=HEX words of each, in the order of creation."""
    for rank in ranks:
        rank.tell(f"freeze {lease_ms}")

    def ids() -> dict[str, str]:
        comms = [comm for rank in ranks for comm in rank.tell("prepare")["comms"]]
        return {comm["id"]: comm.get("fresh") for comm in comms if comm["rank"] == 0}

    until(lambda: all(ids().values()))
    fresh = ids()
    return [" ".join({f"{c['id']}={fresh[c['id']]}": 0 for c in rank.tell()["comms"]}) for rank in ranks]


def arm(ranks: Sequence[Rank], up_ms: int = LONG_MS, lease_ms: int = LONG_MS) -> None:
    connect = 2 if all(rank.tell()["simulates"] for rank in ranks) else 3
    for rank, words in zip(ranks, prepare(ranks, lease_ms), strict=True):
        rank.tell(f"arm {up_ms} connect={connect} {words}")


def step(ranks: Sequence[Rank], command: str, state: str) -> list[str]:
    """Returns each rank's `why`."""
    for rank in ranks:
        rank.tell(command)
    return [rank.reach(state)["why"] for rank in ranks]


def down(ranks: Sequence[Rank], up_ms: int = LONG_MS, lease_ms: int = LONG_MS) -> None:
    arm(ranks, up_ms, lease_ms)
    assert not any(step(ranks, "down", "down"))
    assert not any(rank.files() for rank in ranks)


def up(ranks: Sequence[Rank]) -> None:
    assert not any(step(ranks, "resume", "running"))


def take(ranks: Sequence[Rank]) -> None:
    down(ranks)
    up(ranks)


@pytest.fixture(scope="session")
@shared
def nccl_builds(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("cwnccl")
    options = ["-shared", "-fPIC", "-fsanitize=address,undefined", "-fno-sanitize-recover=all"]
    options += [f"-Wl,--version-script={SOURCES}/exports.map", "-pthread", "-ldl"]
    compile_cc(sorted(SOURCES.rglob("*.cc")), folder / "libcwnccl.so", *options)
    fake_nccl.build(folder / "fake")
    (folder / "hollow").mkdir()
    hollow.build(folder / "hollow")
    return folder


@pytest.fixture
def faults(tmp_path: Path) -> Path:
    return tmp_path / "faults"


@pytest.fixture
def start(nccl_builds: Path, tmp_path: Path, faults: Path) -> Iterator[Start]:
    ranks: list[Rank] = []
    log = tmp_path / "log"
    asan = subprocess.check_output(["gcc", "-print-file-name=libasan.so"], text=True).strip()

    def one(nccl: str = "fake", also_preloaded: Path | str = "", **variables: str) -> Rank:
        environment = {
            # Ours first: it must see who calls `bind`.
            "LD_PRELOAD": f"{nccl_builds}/libcwnccl.so {asan} {also_preloaded}",
            "ASAN_OPTIONS": "verify_asan_link_order=0:detect_leaks=0",
            "LD_LIBRARY_PATH": str(nccl_builds / nccl),
            "FAKE_NCCL_FAULTS": str(faults),
            "NCCL_RUNTIME_CONNECT": "0",
            "RANK": str(len(ranks)),
        }
        ranks.append(Rank(environment | variables, log))
        return ranks[-1]

    yield one
    ended = [rank.process.poll() for rank in ranks]
    for rank in ranks:
        with rank.process:
            rank.process.kill()
    assert set(ended) == {None}, log.read_text()
    assert "misuse" not in log.read_text()


@pytest.fixture
def pair(start: Start) -> list[Rank]:
    """Two ranks with the blocking communicator `a` and the non-blocking `b`."""
    ranks = [start(), start()]
    join(ranks, "a")
    join(ranks, "b", "config(0)")
    return ranks


@pytest.fixture
def lone(start: Start) -> Rank:
    join([rank := start()], "a")
    return rank


def works(pair: Sequence[Rank]) -> bool:
    return each(pair, "total(a, me + 1), total(b, me + 10)") == [(3, 21)] * 2
