"""What the table of shared GPU memory means for a take, and which switch a refusal names."""

from __future__ import annotations

import os
import struct
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.gpu.sharing import SharedObjects, SharingKind, parse_table
from cw_snapshot.snapshot.preflight.gpu import framework_switches, nccl_findings, sharing_findings

MAGIC = b"cwsnap-shared-1\0"
SITE = "/opt/venv/lib/python3.12/site-packages"


@settings(derandomize=True, max_examples=200)
@given(
    st.binary(max_size=40), st.lists(st.binary(min_size=1, max_size=40), max_size=34), st.integers(0, 9000)
)
def test_any_table_gives_printable_rows(before: bytes, rows: list[bytes], length: int) -> None:
    data = b"".join(row.ljust(256, b"\0") for row in rows).ljust(length, b"\0")
    found = parse_table(before + MAGIC + data)
    assert (found is None) == (len(data) < 32 * 256)
    assert all(row.count > 0 and row.library.isprintable() for row in found or ())


def test_a_kind_of_a_newer_library_is_not_taken_for_harmless() -> None:
    [row] = parse_table(MAGIC + struct.pack("=III", 1, 99, 0).ljust(32 * 256, b"\0")) or ()
    assert row.kind is SharingKind.UNKNOWN_FUNCTION


@pytest.mark.parametrize(
    ("kind", "by_nccl", "in_preflight", "at_the_lock"),
    [
        *((kind, False, "gpu-shared-memory", True) for kind in list(SharingKind)[:6]),
        (SharingKind.IMPORTED, True, "", True),
        (SharingKind.IPC_IMPORTED, True, "", True),
        (SharingKind.MULTICAST, True, "gpu-shared-memory", True),
        (SharingKind.EXPORTED, True, "", False),
        (SharingKind.MANAGED, False, "managed-memory", False),
        (SharingKind.UNKNOWN_FUNCTION, False, "gpu-unknown-function", False),
        (SharingKind.OTHER_DLSYM, False, "gpu-unwatched", False),
    ],
)
def test_what_refuses_when(
    monkeypatch: pytest.MonkeyPatch, kind: SharingKind, by_nccl: bool, in_preflight: str, at_the_lock: bool
) -> None:
    monkeypatch.setattr(
        sharing_findings, "shared_objects", lambda *_: [SharedObjects(kind, 2, "/lib/x.so", by_nccl)]
    )
    process = SimpleNamespace(member=SimpleNamespace(pid=7), comm="python", mappings=[])
    assert "".join(finding.code for finding in sharing_findings.findings(process)) == in_preflight
    if at_the_lock:
        with pytest.raises(sharing_findings.GpuMemorySharedError):
            sharing_findings.check_locked([os.getpid()])
    else:
        sharing_findings.check_locked([os.getpid()])


@pytest.mark.parametrize(
    ("library", "kind", "switch"),
    [
        (
            f"{SITE}/transformer_engine/wheel_lib/libtransformer_engine.so",
            SharingKind.MULTICAST,
            "--tp-comm-overlap",
        ),
        (f"{SITE}/deep_ep_cpp.cpython-312-x86_64-linux-gnu.so", SharingKind.IPC_IMPORTED, "alltoall"),
        (f"{SITE}/vllm/_C.abi3.so", SharingKind.IPC_IMPORTED, "--disable-custom-all-reduce"),
        (f"/home/vllm/{SITE}/torch/lib/libtorch_cuda.so", SharingKind.IMPORTED, "symmetric memory"),
        (f"{SITE}/torch/lib/libc10_cuda.so", SharingKind.IPC_EXPORTED, "pass no CUDA tensors"),
        (
            f"{SITE}/cuda/bindings/_bindings/cydriver.so",
            SharingKind.IMPORTED,
            "VLLM_ALLREDUCE_USE_FLASHINFER=0",
        ),
        ("/opt/own.so", SharingKind.IMPORTED, "that library's own communication"),
    ],
)
def test_the_fix_names_the_librarys_switch(library: str, kind: SharingKind, switch: str) -> None:
    assert switch in framework_switches.against_sharing(SharedObjects(kind, 1, library, by_nccl=False))


def test_the_fix_for_graphs_names_the_framework_that_runs() -> None:
    fix = framework_switches.against_graphs(["python", "-m", "torchtitan.train"])
    assert "disable_cuda_graphs" in fix and "--enforce-eager" not in fix
    assert "--enforce-eager" in framework_switches.against_graphs(["python", "train.py"])
    status = {"pid": os.getpid(), "verbs": False, "refusals": ["NCCL calls in a CUDA graph"], "comms": []}
    # This process may have loaded our net plugin for an earlier test, which gives another finding.
    [finding] = (one for one in nccl_findings.before_teardown([], [status]) if one.code == "nccl-feature")
    assert finding.fix.startswith("turn CUDA graphs off")
    status["refusals"] = ["NCCL calls in a CUDA graph that the GPU can launch"]
    [finding] = (one for one in nccl_findings.before_teardown([], [status]) if one.code == "nccl-feature")
    assert finding.fix.startswith("a take can't count") and "turn CUDA graphs off" in finding.fix
