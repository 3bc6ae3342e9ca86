"""Runs inside the machine, after rails.sh: a sender and a receiver, and commands that disturb them.

Reads a plan as JSON from the file that is its argument, and prints one line of JSON: what each step saw.
Rails in use and queue pairs are asked of the kernel, not of the plugin.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

RAILS = range(3)
SAMPLE_S = 0.1
BUSY_BYTES = 10_000
"""In one sample: a fifth of a rail's rate, and more than trials send."""
COMMANDS = """
shape() {
    ports=$1; shift
    for port in $ports; do
        echo qdisc replace dev $port root netem rate 4mbit loss 0% delay 0ms 0ms duplicate 0% "$@"
    done | /usr/sbin/tc -batch -
}
cable() { /usr/bin/ip link set $1 $2; }
"""


def start(role: str, side: str, plan: dict[str, Any]) -> subprocess.Popen[str]:
    nics = "=" + ",".join(f"{side}{rail}" for rail in RAILS)
    settings = {"CWSNAP_NET_TRANSPORT": "rdma", "NCCL_IB_HCA": nics, "CWSNAP_NET_IFNAME": nics}
    command = ["/traffic", "/plugin.so", role, "/tmp", "messages=0", "pause=2000", "log=1", *plan["options"]]
    environment = os.environ | settings | plan["settings"]
    return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)


def received() -> list[int]:
    return [int(Path(f"/sys/class/net/b{rail}/statistics/rx_bytes").read_text()) for rail in RAILS]


def busy_rail() -> int | None:
    before = received()
    time.sleep(SAMPLE_S)
    amounts = [now - then for now, then in zip(received(), before, strict=True)]
    return amounts.index(max(amounts)) if max(amounts) > BUSY_BYTES else None


def queue_pairs() -> list[str]:
    listed = json.loads(subprocess.check_output(["rdma", "-j", "resource", "show", "qp"]))
    return sorted(f"{one['ifname']}/{one['lqpn']}" for one in listed if one["type"] == "RC")


def step(command: str, seconds: float, ends: list[subprocess.Popen[str]]) -> dict[str, Any]:
    begin = time.monotonic()
    subprocess.run(["sh", "-ec", COMMANDS + command], check=True)
    done, rails = time.monotonic(), []
    while time.monotonic() - done < seconds:
        rail = busy_rail()
        if not rails or rails[-1][1] != rail:
            rails.append((round(time.monotonic() - done, 2), rail))
        assert all(end.poll() is None for end in ends), f"a process has ended after `{command}`"
    return {"begin": begin, "done": done, "rails": rails, "queue_pairs": queue_pairs()}


def main() -> None:
    plan = json.loads(Path(sys.argv[1]).read_text())
    receiver, sender = ends = [start("receive", "b", plan), start("send", "a", plan)]
    os.environ.update(SENDER=str(sender.pid), RECEIVER=str(receiver.pid))
    for _ in range(100):
        if busy_rail() is not None:
            break
    steps = [step(command, seconds, ends) for command, seconds in plan["steps"]]
    with Path("/tmp/board").open("r+b") as board:
        board.write(b"\1")  # stop
    report = receiver.communicate()[0]
    assert [end.wait() for end in ends] == [0, 0]
    for name in ("handle", "board"):
        Path("/tmp", name).unlink()
    print("result:", json.dumps({"steps": steps, "receiver": json.loads(report)}))


main()
