"""The stand-in for NVML (tests/support/real_nccl/nvml.c), and programs that use it."""

from __future__ import annotations

from pathlib import Path

from tests.support.build import compile_c

HERE = Path(__file__).parent
JOB = HERE / "job.py"


def build(folder: Path) -> Path:
    """Fill a folder with libnvidia-ml.so.1, `linked`, `linked-newer` and `smi`."""
    folder.mkdir(parents=True, exist_ok=True)
    shared = ("-shared", "-fPIC", "-Wno-unused-parameter")
    nvml = folder / "libnvidia-ml.so.1"
    compile_c([HERE.parent / "real_nccl" / "nvml.c"], nvml, *shared, f"-Wl,-soname,{nvml.name}")
    compile_c([HERE / "linked.c"], folder / "linked", str(nvml))
    (future := folder / "future.c").write_text("int nvmlDeviceGetFromTheFuture(void) { return 0; }\n")
    newer = compile_c([future], folder / "libfuture.so", *shared)
    compile_c([HERE / "linked.c"], folder / "linked-newer", "-DLINKS_NEWER", str(nvml), str(newer))
    compile_c([HERE / "smi.c"], folder / "smi", "-ldl")
    return folder
