"""The layout of what is handed to the driver."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.support.build import compile_c
from tests.support.fake_gpu import SOURCES

LAYOUT = """
cw_lock_args size 64
cw_lock_args.timeout_ms 0
cw_checkpoint_args size 64
cw_checkpoint_args.custom_storage 0
cw_restore_args size 64
cw_restore_args.pairs 0
cw_restore_args.pair_count 8
cw_restore_args.custom_storage 16
cw_gpu_pair size 32
cw_gpu_pair.old_uuid 0
cw_gpu_pair.new_uuid 16
cw_unlock_args size 64
cw_storage size 24
cw_storage.operation 0
cw_storage.gpus 8
cw_storage.count 16
cw_storage_gpu size 24
cw_storage_gpu.address 0
cw_storage_gpu.size 8
cw_storage_gpu.stream 16
"""
"""As compiled from cuda.h of CUDA 12.8 to 13.5."""


def test_layout(tmp_path: Path) -> None:
    prints = []
    for line in LAYOUT.split("\n")[1:-1]:
        name = line.rsplit(" ", 1)[0]
        struct, _, field = name.removesuffix(" size").partition(".")
        value = f"offsetof(struct {struct}, {field})" if field else f"sizeof(struct {struct})"
        prints.append(f'printf("{name} %zu\\n", {value});')
    source = tmp_path / "layout.c"
    source.write_text(f'#include "cuda_abi.h"\n#include <stdio.h>\nint main(void) {{ {" ".join(prints)} }}\n')
    program = compile_c([source], tmp_path / "layout", f"-I{SOURCES}")
    assert subprocess.run([program], capture_output=True, text=True, check=True).stdout == LAYOUT[1:]
