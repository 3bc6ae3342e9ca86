"""gpu-check's transformer, which prints its allocator's segments and live bytes as JSON after each step."""

from __future__ import annotations

import json
import os
import sys

import torch

from cw_snapshot.coordinator.admin.gpu_check.programs.gpu_transformer import train

for _ in train(*map(int, sys.argv[1:])):
    segments = [(one["address"], one["total_size"]) for one in torch.cuda.memory_snapshot()]
    os.write(1, json.dumps({"live": torch.cuda.memory_allocated(), "segments": segments}).encode() + b"\n")
