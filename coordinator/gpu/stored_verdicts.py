"""The verdicts of `gpu-check` that an administrator has stored in this node's state folder."""

from __future__ import annotations

from pathlib import Path
from typing import Literal, TypedDict

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.gpu.machine import difference, this_machine
from cw_snapshot.coordinator.protocol.messages.checks import check
from cw_snapshot.coordinator.protocol.messages.gpu import (
    GpuVerdict,
    NodeVerdicts,
    StoreVerdictQuestion,
    VerdictsQuestion,
)
from cw_snapshot.coordinator.protocol.messages.topics import NoAnswer
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.directory import make_private_dir, read_json, write_json
from cw_snapshot.coordinator.records.jobs.local import check_name
from cw_snapshot.errors import CwError, ExitCode

THIS_NODE = "this node"


class VerdictForOtherMachineError(CwError):
    """The verdict was not stored, because it is for {difference}.

    Fix: run `cw-snapshot gpu-check` on a node of this kind, and store the verdict of that archive.
    """

    code = "gpu-verdict-differs"
    exit_code = ExitCode.REFUSED


class _VerdictFile(TypedDict):
    version: Literal[1]
    verdict: GpuVerdict


def verdict_files(settings: Settings) -> list[Path]:
    """Return the stored files. There is one for each version of NCCL."""
    return sorted(settings.state_dir.glob("gpu-verdicts/nccl-*.json"))


def _read(path: Path) -> GpuVerdict:
    document: _VerdictFile = read_json(path)
    check(document, _VerdictFile, str(path))
    return document["verdict"]


def holding_here(settings: Settings, *, any_release: bool = False) -> NodeVerdicts:
    """Return the stored verdicts that hold for this node now. Those that can't be read or compared don't."""
    paths = verdict_files(settings)
    if not paths:
        return {"verdicts": [], "why_none": "has no stored verdict of `gpu-check`"}
    try:
        stored = [_read(path) for path in paths]
        here = this_machine()
    except CwError as error:
        return {"verdicts": [], "why_none": f"can't use its stored verdict. {error.message}"}
    holding = [
        verdict for verdict in stored if not difference(verdict["machine"], here, any_release=any_release)
    ]
    why_none = "" if holding else f"has a verdict for {difference(stored[0]['machine'], here)}"
    return {"verdicts": holding, "why_none": why_none}


def answer(_node: str, settings: Settings, question: VerdictsQuestion) -> NodeVerdicts:
    return holding_here(settings, any_release=question["any_release"])


def store(_node: str, settings: Settings, question: StoreVerdictQuestion) -> NoAnswer:
    """Store a verdict in place of that for the same version of NCCL.

    :raises VerdictForOtherMachineError: it would not hold here.
    """
    verdict = question["verdict"]
    caller = {"who": question["who"]} if "who" in question else {}
    with audit.action(settings, "store-gpu-verdict", **caller):
        differs = difference(verdict["machine"], this_machine())
        if differs:
            raise VerdictForOtherMachineError(difference=differs)
        folder = make_private_dir(settings.state_dir / "gpu-verdicts")
        path = folder / f"nccl-{check_name('version of NCCL', verdict['nccl'])}.json"
        write_json(path, _VerdictFile(version=1, verdict=verdict))
    return {}
