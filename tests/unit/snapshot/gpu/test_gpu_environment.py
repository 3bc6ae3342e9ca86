"""How a node adds its libraries to a GPU job's environment."""

from __future__ import annotations

from pathlib import Path

import pytest

from cw_snapshot.cli.base.start_options import _gpu_note
from cw_snapshot.coordinator.cluster.lifecycle.start import _start_request
from cw_snapshot.coordinator.node.jobs.start import StartRequest
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.snapshot.gpu.environment import WANTS_LIBRARIES, for_snapshots, with_libraries


def test_the_node_names_the_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    wanted = StartRequest("llama", ["train"], {}, gpu=True)
    record = ClusterJob("llama", 0, ["n1"], ["train"], "")
    preloads = {"LD_PRELOAD": "/old/libcwnccl.so:libnccl.so.2 libjemalloc.so"}
    sent = _start_request(wanted, record, 0, "10.0.0.1", "eth0", preloads).environment
    assert WANTS_LIBRARIES in sent

    for name in ("cw-init", "libcwnccl.so"):
        (tmp_path / name).touch()
    monkeypatch.setenv("CW_SNAPSHOT_NATIVE_DIR", str(tmp_path))
    job = with_libraries(sent)
    assert job["LD_PRELOAD"] == f"{tmp_path}/libcwnccl.so:libnccl.so.2:libjemalloc.so"
    assert WANTS_LIBRARIES not in job
    sanitized = with_libraries({"LD_PRELOAD": "/lib/libasan.so.8 libnccl.so.2"})
    assert sanitized["LD_PRELOAD"] == f"/lib/libasan.so.8:{tmp_path}/libcwnccl.so:libnccl.so.2"


def test_vllm_is_kept_from_sharing_gpu_memory_unless_the_user_has_chosen() -> None:
    wanted = StartRequest("llama", ["train"], {}, gpu=True)
    record = ClusterJob("llama", 0, ["n1"], ["train"], "")
    chosen = {"VLLM_ALLREDUCE_USE_SYMM_MEM": "1"}
    sent = _start_request(wanted, record, 0, "10.0.0.1", "eth0", chosen).environment
    assert (sent["VLLM_ALLREDUCE_USE_FLASHINFER"], sent["VLLM_ALLREDUCE_USE_SYMM_MEM"]) == ("0", "1")
    assert for_snapshots("llama", 0, {})["VLLM_ALLREDUCE_USE_SYMM_MEM"] == "0"


@pytest.mark.parametrize(
    ("file", "told"),
    [("a/libcwnccl.so", "so is preloaded"), ("a b/libcwnccl.so", "a space"), ("a/other", "is missing")],
)
def test_run_says_what_it_did(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str, told: str) -> None:
    library = tmp_path / file
    library.parent.mkdir()
    library.touch()
    library.with_name("cw-init").touch()
    monkeypatch.setenv("CW_SNAPSHOT_NATIVE_DIR", str(library.parent))
    note = _gpu_note("llama", on_nodes=False)
    assert told in note
    assert ("libcwnccl.so is preloaded" in note) == ("LD_PRELOAD" in with_libraries({}))
