"""Every byte comes once and in its place while connections break all the time; in builds that see misuse of
memory, undefined behaviour and races."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from tests.build import compile_cc

HERE = Path(__file__).parent
SOURCES = HERE.parents[1] / "nccl_net_c"
MEMORY = ("-O0", "-fsanitize=address,undefined", "-fno-sanitize-recover=all")
RACES = ("-O1", "-fsanitize=thread")


@pytest.mark.parametrize(
    "sanitizers", [pytest.param(MEMORY, id="memory"), pytest.param(RACES, id="races", marks=pytest.mark.slow)]
)
def test_broken_connections(tmp_path: Path, sanitizers: tuple[str, ...]) -> None:
    sources = [*sorted(SOURCES.glob("*.cc")), *sorted(SOURCES.glob("rdma/*.cc")), HERE / "traffic.cc"]
    options = (*sanitizers, "-rdynamic", f"-I{SOURCES}", "-lpthread", "-ldl")
    program = compile_cc(sources, tmp_path / "traffic", *options)
    # Without random addresses: the race detector of gcc 12 can't place its memory among them.
    command = ["setarch", "-R", program, "self", "both", tmp_path, "messages=800", "faults=200", "seed=7"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-5000:]
    assert json.loads(done.stdout)["messages"] >= 800
