"""The net plugin's RDMA transport on the real rdma-core and the kernel's soft-RoCE, over three rails.

Times are the emulated machine's, whose clock counts instructions, so they can be asserted. The traffic checks
every byte, and ends with an error at the first that is wrong or late. `-s` shows the figures.
"""

from __future__ import annotations

import json
import platform
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from benchmarks import net_chaos
from cw_snapshot.snapshot.native import net_plugin
from tests.emulated import debian, machine
from tests.emulated.conftest import HERE, Files
from tests.support.emulated.kernels import MODULES as FOR_CRIU

pytestmark = [pytest.mark.slow]

MODULES = ("crc32_generic", "rdma_rxe", "veth", "bridge", "sch_netem")
PACKAGES = ("ibverbs-providers", "iproute2", "libstdc++6", "python3")
PORTS = ("sa0", "sa1", "sa2", "sb0", "sb1", "sb2")
HOME, BACKUPS = (0,), (1, 2)
CABLE_MS, SILENCE_MS, FAILBACK_S = 100, 400, 2
ARP_S = 1
"""Between two requests. The first after a cable is plugged in is usually lost."""
RELAPSE_S = 5
"""A failure so soon after a failback makes the next one wait longer."""
# A buffer rests for longer than data is ever late.
EVEN = ("size=2048", "rest=200")
MIXED = ("largest=4000", "rest=200", "ll=1")


@dataclass(frozen=True)
class Step:
    """A shell command, and what must hold until the next one."""

    name: str
    command: str
    seconds: float
    gap_ms: float | None
    """The longest wait for a message, of those that end in this step."""
    rails: Sequence[int | None]
    """One of these carries the traffic at the end; None: no rail."""
    within_s: float | None = None
    """It does so from this time after the command."""


@dataclass(frozen=True)
class Seen:
    gap_ms: float
    rail: int | None
    since_s: float
    queue_pairs: list[str]


def boot(folder: Path, script: str, files: Mapping[str, Path], modules: Sequence[str] = ()) -> str:
    return machine.run(
        debian.KERNELS[f"{platform.machine()}-6.12"],
        (HERE / "rails.sh").read_text() + script,
        folder / "console",
        modules=[*MODULES, *modules],
        packages=PACKAGES,
        files={"/traffic": net_chaos.build(folder), "/plugin.so": net_plugin(), **files},
        skip_idle_time=True,
    )


def check(folder: Path, steps: Sequence[Step], options: Sequence[str], **settings: str) -> list[Seen]:
    """Take the steps while the traffic flows, and fail unless each has ended as it says."""
    plan = {"options": options, "settings": settings, "steps": [(s.command, s.seconds) for s in steps]}
    (folder / "plan").write_text(json.dumps(plan))
    files = {"/plan": folder / "plan", "/rail_faults.py": HERE / "rail_faults.py"}
    printed = boot(folder, "python3 /rail_faults.py /plan 2>log || { cat log; false; }; cat log", files)
    result = json.loads(printed.partition("result:")[2].splitlines()[0])
    ends = [one["begin"] for one in result["steps"][1:]] + [float("inf")]
    all_seen, missed = [], []
    for step, one, end in zip(steps, result["steps"], ends, strict=True):
        gaps = [ms for at, ms in result["receiver"]["gaps_ms"] if one["begin"] <= at < end]
        since, rail = one["rails"][-1]
        seen = Seen(max(gaps, default=0), rail, since, one["queue_pairs"])
        all_seen.append(seen)
        print(f"{one['begin']:7.2f} {step.name:45} gap {seen.gap_ms:4.0f} ms, rail {rail} after {since} s")
        too_long = step.gap_ms is not None and seen.gap_ms > step.gap_ms
        too_late = step.within_s is not None and since > step.within_s
        if too_long or too_late or rail not in step.rails:
            missed.append((step, seen))
    print(result["receiver"]["messages"], "messages")
    assert not missed, f"the plugin's log is in {folder / 'console'}"
    return all_seen


HEALTHY = Step("healthy", "", 1, CABLE_MS, HOME)


def mended(command: str) -> Step:
    return Step("  mended", command, FAILBACK_S + RELAPSE_S, CABLE_MS, HOME, FAILBACK_S)


def pulled(name: str, port: str, seconds: float = 1) -> list[Step]:
    return [Step(name, f"cable {port} down", seconds, CABLE_MS, BACKUPS), mended(f"cable {port} up")]


def silent(name: str, ports: str, fault: str = "loss 100%", seconds: float = 1) -> list[Step]:
    return [Step(name, f"shape '{ports}' {fault}", seconds, SILENCE_MS, BACKUPS), mended(f"shape '{ports}'")]


SINGLE_FAULTS = [
    HEALTHY,
    *pulled("the sender's cable", "sa0"),
    *pulled("the receiver's cable", "sb0"),
    *silent("silent both ways", "sa0 sb0"),
    *silent("data is lost", "sb0"),
    *silent("acknowledgements are lost", "sa0"),
    *silent("data is 600 ms late", "sb0", "delay 600ms", 1.5),
]


def test_single_faults(tmp_path: Path) -> None:
    check(tmp_path, SINGLE_FAULTS, EVEN)


def test_single_faults_with_several_queue_pairs_and_grouped_receives(tmp_path: Path) -> None:
    check(tmp_path, SINGLE_FAULTS, MIXED, NCCL_IB_QPS_PER_CONNECTION="4")


def test_several_dead_rails(tmp_path: Path) -> None:
    steps = [
        HEALTHY,
        Step("two rails are silent", "shape 'sb1 sb0' loss 100%", 1, SILENCE_MS, [2]),
        Step("all are silent", "shape sb2 loss 100%", 2, None, [None]),
        Step("  one is mended", "shape sb1", 2, None, [1], 1),
        mended("shape 'sb0 sb2'"),
        Step("two cables", "cable sb2 down; cable sa0 down", 1, CABLE_MS, [1]),
        Step("all cables", "cable sa1 down", 2, None, [None]),
        Step("  one is mended", "cable sb2 up", 2, None, [2], ARP_S + 0.5),
        mended("cable sa0 up; cable sa1 up"),
    ]
    check(tmp_path, steps, EVEN)


def test_packets_that_wait_for_arp(tmp_path: Path) -> None:
    """Until ARP gives up after 3 s, soft-RoCE can't destroy their queue pair."""
    ignore = "for nic in a0 b0; do echo {} >/proc/sys/net/ipv4/conf/$nic/arp_ignore; done"
    steps = [HEALTHY]
    for nic in ("a0", "b0"):
        forget = f"{ignore.format(8)}; /usr/bin/ip neighbour flush dev {nic}"
        steps += [Step(f"{nic} has no answer", forget, 1, SILENCE_MS, BACKUPS), mended(ignore.format(1))]
    check(tmp_path, steps, EVEN)


def test_a_stopped_peer_causes_no_switch(tmp_path: Path) -> None:
    steps = [HEALTHY]
    for peer in ("RECEIVER", "SENDER"):
        steps += [
            Step(f"the {peer.lower()} is stopped", f"kill -STOP ${peer}", 5, None, [None]),
            Step("  it goes on", f"kill -CONT ${peer}", 1, None, HOME, 0.3),
        ]
    first, *_, last = check(tmp_path, steps, EVEN)
    assert first.queue_pairs
    assert last.queue_pairs == first.queue_pairs


def test_failback_after_minutes(tmp_path: Path) -> None:
    steps = [
        HEALTHY,
        *silent("silent for 2 min", "sa0 sb0", seconds=120),
        *pulled("pulled for 2 min", "sb0", 120),
    ]
    check(tmp_path, steps, (*EVEN, "pause=10000", "rate=100"))


def test_random_faults_two_at_a_time(tmp_path: Path) -> None:
    kinds = ["loss 100%", "loss 30%", "delay 600ms", "delay 30ms 30ms", "duplicate 30%", "cable"]
    choose = random.Random(1)  # noqa: S311
    # Else a rail that was just mended stays unusable for ARP_S, and often no rail is healthy.
    quick_arp = "for nic in /proc/sys/net/ipv4/neigh/[ab]?; do echo 50 >$nic/retrans_time_ms; done"
    steps, broken = [Step("healthy", quick_arp, 1, CABLE_MS, HOME)], []
    for _ in range(100):
        mend = ""
        if len(broken) == 2:
            port = broken.pop(0)
            mend = f"shape {port}; cable {port} up; "
        port, kind = choose.choice([port for port in PORTS if port not in broken]), choose.choice(kinds)
        broken.append(port)
        fault = f"cable {port} down" if kind == "cable" else f"shape {port} {kind}"
        steps.append(Step(fault, mend + fault, choose.uniform(0.05, 0.45), 2 * SILENCE_MS, [0, 1, 2, None]))
    mend = "; ".join(f"shape {port}; cable {port} up" for port in broken)
    steps.append(Step("all are mended", mend, 2, 2 * SILENCE_MS, [0, 1, 2]))
    # As over a management network. On the rails, a switch may have to wait for TCP to dial a mended one.
    check(tmp_path, steps, MIXED, CWSNAP_NET_IFNAME="=lo")


def test_take_and_restore(files: Files, tmp_path: Path) -> None:
    bundle = {"/opt/cw-snapshot": files(platform.machine())["/opt/cw-snapshot"]}
    printed = boot(tmp_path, (HERE / "rail_take.sh").read_text(), bundle, FOR_CRIU)
    assert '"messages":' in printed
