"""The CPU time of a message in the net plugin's RDMA transport, against NCCL's own transport.

Both run in turns in one process, on a libibverbs that does nothing (jobs/null_verbs.c), and are called as by
NCCL's proxy (jobs/net_proxy.cc). A message's time is that of both ends.
`python -m benchmarks.net --only-rdma` runs it.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import defaultdict
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.report import Report, against
from cw_snapshot.snapshot.native import net_plugin
from tests.support import real_nccl
from tests.support.build import compile_c, compile_cc

JOBS = Path(__file__).parent / "jobs"
OURS, NCCL, FLOOR = "cwsnap", "IB", "floor"
"""The names of the tables."""


@dataclass(frozen=True)
class Traffic:
    size: int
    group: int = 1
    """Messages for one receive."""
    flush: bool = False
    """The buffers count as GPU memory, so each receive is flushed."""


TRAFFIC = {
    "": Traffic(512 << 10),
    "_small": Traffic(4096),
    "_grouped": Traffic(512 << 10, group=8),
    "_flushed": Traffic(512 << 10, flush=True),
}
"""By the row's suffix. Above 8 KiB, adaptive routing takes a second work request."""


class Proxy:
    """The driver and the null library, built in `folder`.

    :param watch: count system calls, allocations and locks; the times then mean nothing.
    """

    def __init__(self, folder: Path, *, watch: bool = False) -> None:
        self._folder = folder
        options = ("-O2", "-Wno-unused-parameter")
        names = f"-Wl,-soname,libibverbs.so.1,--version-script={JOBS / 'null_verbs.map'}"
        shared = (*options, "-shared", "-fPIC", names)
        verbs = compile_c([JOBS / "null_verbs.c"], folder / "libibverbs.so.1", *shared)
        (folder / "libibverbs.so").symlink_to(verbs)  # NCCL tries this name first
        (folder / "0000:01:00.0").mkdir()
        (folder / "device").symlink_to("0000:01:00.0")
        options += (f"-I{JOBS.parents[1] / 'native/nccl_net'}", "-rdynamic", "-pthread", *["-DWATCH"] * watch)
        self._program = compile_cc([JOBS / "net_proxy.cc"], folder / "proxy", *options, str(verbs), "-ldl")

    def run(
        self, traffic: Traffic, messages: int, rounds: int, *names: str
    ) -> dict[str, list[dict[str, Any]]]:
        """Return what each table's turns have cost, for one message."""
        tables = {OURS: f"{net_plugin()}:ncclNetPlugin_v11", FLOOR: FLOOR}
        if NCCL in names:
            tables[NCCL] = f"{real_nccl.libraries()[0].with_name('libnccl.so.2')}:own_ib_table"
        environment = {k: v for k, v in os.environ.items() if not k.startswith(("NCCL_", "CWSNAP_"))} | {
            "LD_LIBRARY_PATH": str(self._folder),
            "NULL_VERBS_SYSFS": str(self._folder),
            "NCCL_SOCKET_IFNAME": "=lo",
            "CWSNAP_NET_TRANSPORT": "rdma",
            "CWSNAP_NET_SUSPECT_MS": "60000",  # receives stay posted during the others' turns
        }
        numbers = map(str, (traffic.size, traffic.group, int(traffic.flush), messages, rounds))
        command = [self._program, *numbers, *(tables[name] for name in names)]
        done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True, timeout=120)
        turns = defaultdict(list)
        for turn in map(json.loads, done.stdout.splitlines()):
            turns[turn["table"]].append(turn)
        return turns


def work_requests(turn: dict[str, Any]) -> float:
    """Of both ends, for one message."""
    return float(turn["sends"] + turn["receives"])


def measure(report: Report, *, quick: bool) -> None:
    real_nccl.download()
    if not real_nccl.there():
        sys.exit(real_nccl.missing())
    with TemporaryDirectory() as folder:
        proxy = Proxy(Path(folder))
        for suffix, traffic in TRAFFIC.items():
            turns = proxy.run(traffic, 1 << 16, 15 if quick else 101, OURS, NCCL, FLOOR)
            ours, theirs, floor = ([turn["ns"] for turn in turns[name]] for name in (OURS, NCCL, FLOOR))
            above = median((a - c) / (b - c) for a, b, c in zip(ours, theirs, floor, strict=True))
            requests = [median(map(work_requests, turns[name])) for name in (OURS, NCCL)]
            peer = f"NCCL {real_nccl.VERSION}"
            row = against(f"rdma_cpu_vs_nccl{suffix}", ours, theirs, unit="ns", peer=peer, most=1.1)
            notes = f"floor {median(floor):.0f} ns, ratio above it {above:.2f}; "
            notes += f"{requests[0]:g} work requests, NCCL {requests[1]:g}"
            report.add(replace(row, ok=row.ok and requests[0] == requests[1], notes=notes))
