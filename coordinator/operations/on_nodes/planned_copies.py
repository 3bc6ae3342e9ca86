"""Decides for `take --plan` whether the GPU memory of all trees of a job fits into host memory together.

In a take, the node's account decides that (snapshot/gpu/host_memory.py). A plan reserves nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import cast

from cw_snapshot.coordinator.protocol.messages.checks import check
from cw_snapshot.coordinator.protocol.messages.take import TreeReportJson
from cw_snapshot.snapshot.gpu.host_memory import PlannedHostCopy, planned_fits
from cw_snapshot.snapshot.preflight.gpu.gpu_findings import HOST_MEMORY, MEMORY_FITS, check_host_memory


def add_up_copies(plans: Mapping[str, TreeReportJson]) -> dict[str, TreeReportJson]:
    """Return the trees' plans without `planned_copy`. Their findings on host memory count all trees."""
    added_up = {tree: plan.copy() for tree, plan in plans.items()}
    copies = {}
    for tree, plan in added_up.items():
        if "planned_copy" in plan:  # only a tree with GPU memory has it
            copies[tree] = cast(PlannedHostCopy, plan.pop("planned_copy"))
            check(copies[tree], PlannedHostCopy, f"The plan of {tree}")
    for tree, fit in planned_fits(copies).items():
        together = check_host_memory(fit, arenas=copies[tree]["arenas"]).to_json()
        added_up[tree]["findings"] = [
            together if finding["code"] in (MEMORY_FITS, HOST_MEMORY) else finding
            for finding in plans[tree]["findings"]
        ]
    return added_up
