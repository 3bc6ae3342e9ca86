"""The bytes that a same-step rescue sends and writes to disks, against the state that was lost.

A training on three nodes of a lab loses one. The kernel counts the network's bytes: all that the nodes
receive on the agents' interface during `recover`, with headers and control messages. The agents count the
disks' bytes. The lost state is calculated from the model.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterable
from dataclasses import replace

from benchmarks.migrate import step_times
from benchmarks.pause import engine
from benchmarks.report import Report, Row, against, arguments
from cw_snapshot.lab import labs, namespaces
from cw_snapshot.lab.labs import Lab
from tests.support.engine import TRAIN, eventually

GOAL = 1.2
_NODES, _DEAD, _SPARE = ("n1", "n2", "n3"), "n2", "n4"
_BYTES_PER_PARAMETER = 12
"""A float32 weight, and AdamW's two moments."""
_MIB = 1 << 20


def _received(lab: Lab, nodes: Iterable[str]) -> int:
    total = 0
    for node in nodes:
        inside = namespaces.command_prefix(lab.node(node).namespace)
        links = json.loads(namespaces.run([*inside, "ip", "-j", "-s", "link"]))
        total += sum(one["stats64"]["rx"]["bytes"] for one in links if one["ifname"].startswith("mgmt"))
    return total


def _row(name: str, width: int, *, sharded: bool) -> Row:
    lab_name = f"bench-{os.getpid()}"
    living = [node for node in (*_NODES, _SPARE) if node != _DEAD]
    protection = ["--mirror", "1GiB"] if sharded else ["--same-step"]
    try:
        lab, _ = labs.up(lab_name, len(_NODES) + 1, 1)
        with engine() as e:
            e.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
            out = e.folder / "out"
            command = [sys.executable, "-u", TRAIN, "--out", out, "--steps", "1000000", "--times"]
            command += ["--width", str(width), "--workers", "0", "--sleep", "0.3", *["--fsdp"] * sharded]
            e.job("train", command, "--nodes", ",".join(_NODES), "--nproc-per-node", "1", *protection)
            step_times(out, 6)
            e.ok("take", "train", "--max-pause", "60s")
            step_times(out, 20)
            eventually("ready", lambda: e.ok("ps", "--json").json["cluster_jobs"][0]["same_step"] == "ready")
            lab.kill(_DEAD)
            before = _received(lab, living)
            replay = e.ok("recover", "train", "--proof-timeout", "100s", "--json").json["same_step"]
            network = _received(lab, living) - before
    finally:
        labs.down(lab_name)
    if replay["steps_lost"] != 0 or network < replay["network_bytes"]:
        sys.exit(f"no rescue was measured: {replay}, with {network} bytes received")
    parameters = (2 * width + 10) * (width + 1)
    lost = parameters * _BYTES_PER_PARAMETER / (len(_NODES) if sharded else 1)
    moved = [(network + replay["disk_bytes"]) / _MIB]
    row = against(name, moved, [lost / _MIB], unit="MiB", peer="the lost rank's state", most=GOAL)
    notes = (
        f"network {network / _MIB:.1f} MiB, of which {replay['network_bytes'] / _MIB:.1f} are the rescue's "
        f"files; disks {replay['disk_bytes'] / _MIB:.3f} MiB"
    )
    return replace(row, notes=notes)


def rows(*, quick: bool = False) -> list[Row]:
    """Measure a job with replicas, and a sharded job with the mirror. This needs root."""
    width = 1024 if quick else 2048
    return [_row("rescue_bytes", width, sharded=False), _row("rescue_bytes_mirrored", width, sharded=True)]


def main() -> int:
    options, report = arguments(__doc__ or ""), Report("same_step_rescue")
    for row in rows(quick=options.quick):
        report.add(row)
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
