"""Messages through the net plugin between two nodes of a lab, while their links fail in every way.

python -m benchmarks.net_chaos [--faults 10000] [--seed 1] [--json FILE]

Every byte is checked, and that no buffer is written after its message was complete. A run that ends has lost
nothing; a wrong byte, an error or a standstill ends it with a message.
"""

from __future__ import annotations

import argparse
import heapq
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from benchmarks.net_faults import Fault, Faults, Kind, draw
from cw_snapshot.lab import labs, namespaces
from cw_snapshot.lab.topology import LabTopology
from cw_snapshot.snapshot.gpu.nccl import plugin_control as net_control
from cw_snapshot.snapshot.native import net_plugin
from tests.support.build import compile_cc

SOURCES = Path(__file__).parents[1]
NICS = 4
FAULTS_PER_SECOND = 25
MESSAGES_PER_FAULT = 16
MESSAGES_PER_SECOND = 192
"""So few that half of them are left after the last fault."""
RECOVERY = 1.0
"""Seconds after a total outage that still count as part of it: the time until a lane is dialled again."""


def build(folder: Path) -> Path:
    """The program that sends and checks."""
    options = ("-O1", f"-I{SOURCES / 'native/nccl_net'}", "-ldl", "-lpthread")
    return compile_cc([SOURCES / "tests/nccl_net_c/traffic.cc"], folder / "traffic", *options)


def start(
    program: Path, folder: Path, plan: LabTopology, *options: str, **settings: str
) -> tuple[subprocess.Popen[str], subprocess.Popen[str]]:
    """The receiving end on the first node, the sending one on the second."""
    environment = os.environ | {"CWSNAP_NET_IFNAME": "eth"} | settings
    (folder / "handle").unlink(missing_ok=True)
    receiver, sender = (
        subprocess.Popen(
            [*namespaces.command_prefix(node.namespace), program, net_plugin(), role, folder, *options],
            env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        )
        for node, role in zip(plan.members, ("receive", "send"), strict=False)
    )  # fmt: skip
    return receiver, sender


class Outages:
    """When no link was healthy, or a process did not run."""

    def __init__(self) -> None:
        self.spans: list[tuple[float, float]] = []

    def longest_gap_outside(self, gaps: list[tuple[float, float]]) -> float:
        """Of gaps (end in seconds, length in ms) those that touch no outage; ms."""

        def touched(end: float, ms: float) -> bool:
            return any(a < end and end - ms / 1000 < b + RECOVERY for a, b in self.spans)

        return max((ms for end, ms in gaps if not touched(end, ms)), default=0.0)


def inject(
    plan: LabTopology, processes: tuple[int, int], count: int, seed: int, go_on: Callable[[], bool]
) -> tuple[Counter[str], Outages]:
    """Make so many faults, at most three links at a time but for total outages; all are mended in the end."""
    dice = random.Random(seed)  # noqa: S311 - the same faults for the same seed
    made: Counter[str] = Counter()
    outages = Outages()
    active: list[tuple[float, int, Fault]] = []
    with Faults(plan, processes) as faults:

        def mend(until: float) -> None:
            while active and active[0][0] <= until:
                time.sleep(max(0.0, active[0][0] - time.monotonic()))
                faults.end(heapq.heappop(active)[2])

        for number in range(count):
            if not go_on():
                break
            busy = {nic for _, _, fault in active for nic in fault.nics}
            while len(busy) >= NICS - 1:
                mend(active[0][0])
                busy = {nic for _, _, fault in active for nic in fault.nics}
            fault = draw(dice, set(range(NICS)) - busy, NICS)
            if fault.kind in (Kind.ALL, Kind.PAUSE):
                mend(float("inf"))
            now = time.monotonic()
            faults.begin(fault)
            made[fault.kind.value] += 1
            heapq.heappush(active, (now + fault.seconds, number, fault))
            if fault.kind in (Kind.ALL, Kind.PAUSE):
                mend(float("inf"))
                outages.spans.append((now, time.monotonic()))
            pause = now + dice.expovariate(FAULTS_PER_SECOND)
            mend(pause)
            time.sleep(max(0.0, pause - time.monotonic()))
        mend(float("inf"))
    return made, outages


def footprint(pid: int) -> dict[str, int] | None:
    """Descriptors, and resident memory in KiB. None for a child that is exiting, and has freed its memory."""
    status = Path(f"/proc/{pid}/status").read_text().split()
    if "VmRSS:" not in status:
        return None
    return {
        "descriptors": len(os.listdir(f"/proc/{pid}/fd")),
        "memory_kib": int(status[status.index("VmRSS:") + 1]),
    }


def run(program: Path, plan: LabTopology, folder: Path, count: int, seed: int) -> dict[str, Any]:
    """One run; returns what is reported. :raises RuntimeError: something was lost, wrong or stood still."""
    messages = count * MESSAGES_PER_FAULT
    pace = (f"rate={MESSAGES_PER_SECOND}", f"feed={MESSAGES_PER_FAULT}")
    ends = start(program, folder, plan, f"seed={seed}", f"messages={messages}", *pace)

    def feed() -> bool:
        """Before each fault: so the messages outlast the faults, however slow this machine is."""
        assert ends[1].stdin is not None
        with suppress(BrokenPipeError):
            os.write(ends[1].stdin.fileno(), b"\n")
        return all(end.poll() is None for end in ends)

    try:
        while not all(net_control.control_socket(end.pid) for end in ends):
            time.sleep(0.01)
            if any(end.poll() is not None for end in ends):
                break
        before = [footprint(end.pid) for end in ends]
        processes = (ends[0].pid, ends[1].pid)
        made, outages = inject(plan, processes, count, seed, feed)
        after = [footprint(end.pid) if end.poll() is None else None for end in ends]
        said = [end.communicate(timeout=300) for end in ends]
    finally:
        for end in ends:
            with suppress(ProcessLookupError):
                end.kill()
    if any(end.returncode for end in ends):
        raise RuntimeError("".join(errors for _, errors in said))
    received = json.loads(said[0][0])
    gaps = received.pop("gaps_ms")
    return {
        "schema": "cw-snapshot/net-chaos/1", "seed": seed, "faults": made.total(), "kinds": dict(made),
        **received,
        "longest_gap_ms": max((ms for _, ms in gaps), default=0.0),
        "longest_gap_with_a_healthy_link_ms": outages.longest_gap_outside(gaps),
        "footprint_before": before, "footprint_after": after,
    }  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--faults", type=int, default=10_000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", type=Path)
    given = parser.parse_args()
    name = f"chaos{os.getpid()}"
    lab, _ = labs.up(name, 2, NICS)
    try:
        with tempfile.TemporaryDirectory() as folder:
            found = run(build(Path(folder)), lab.plan, Path(folder), given.faults, given.seed)
    finally:
        labs.down(name)
    text = json.dumps(found, indent=2)
    if given.json:
        given.json.write_text(text + "\n")
    sys.stdout.write(text + "\n")


if __name__ == "__main__":
    main()
