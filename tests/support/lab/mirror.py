"""A small FSDP2 training under the mirror, and what a node has of its slots."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from cw_snapshot.coordinator.node.mirror.folders import whole_slots
from cw_snapshot.lab import namespaces
from cw_snapshot.lab.labs import Lab
from cw_snapshot.same_step.slot import VersionStamp
from tests.support.engine import Engine, eventually
from tests.support.lab.cluster import TRAINING, Cluster, by_step

SHARDED = (*TRAINING, "--fsdp")


def slots(lab: Lab, node: str, kind: str) -> list[VersionStamp]:
    """The stamps of a node's whole slots of the kind `own` or `held`."""
    found = whole_slots(lab.folder / "nodes" / node, "train")
    return [slot.stamp for slot in found if slot.path.name.startswith(kind)]


def await_listing(engine: Engine, wanted: str, *options: Any) -> dict[str, Any]:
    """Wait until the verdict of `ps` is `ready`, or has other wanted words."""
    seen: list[dict[str, Any]] = []
    matches: Callable[[str], bool] = wanted.__eq__ if wanted == "ready" else lambda text: wanted in text

    def listed() -> bool:
        seen[:] = engine.ok("ps", *options, "--json").json["cluster_jobs"]
        return matches(seen[0]["same_step"] or "")

    try:
        eventually(wanted, listed, 60, 0.5)
    except AssertionError as error:
        raise AssertionError(f"not {wanted!r}: {seen[0]['same_step']}, {seen[0]['mirror']}") from error
    return seen[0]


def await_new_versions(job: Cluster, *holders: str) -> dict[str, Any]:
    """Wait until each rank's holder has a version of a step that has not run yet."""
    step = max(int(line.split()[1]) for line in (job.out / "losses.0").read_text().splitlines()[:-1])

    def are_held() -> bool:
        return all(
            any(one.rank == rank and one.step > step + 1 for one in slots(job.lab, node, "held"))
            for rank, node in enumerate(holders)
        )

    try:
        eventually(f"{holders} have versions after step {step}", are_held, 20)
    except AssertionError as error:
        logs = [path.read_text() for path in job.lab.folder.glob("nodes/*/mirror/train/*/log")]
        logs += [path.read_text() for path in job.lab.folder.glob("nodes/*/mirror/train/*/links.json")]
        raise AssertionError("\n".join([str(error), job.engine.ok("ps").err, *logs, *job.logs()])) from error
    return await_listing(job.engine, "ready")


def mirror_processes(lab: Lab, node: str) -> list[int]:
    here = namespaces.processes([lab.node(node).namespace])
    return [pid for pid, name in here.items() if name == "cw-mirror"]


def undisturbed_sharded(engine: Engine, python: str) -> dict[int, dict[str, str]]:
    out = engine.folder / "undisturbed"
    engine.job("undisturbed", [python, *SHARDED, "--out", out], "--nproc-per-node", "2")
    assert engine.start("wait", "undisturbed").wait() == 0, engine.log("undisturbed")
    return by_step(out)
