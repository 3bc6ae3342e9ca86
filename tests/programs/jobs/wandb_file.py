"""Print what an offline run of wandb has stored so far, as JSON. Usage: wandb_file.py RUN.wandb

It needs wandb, which the tests' own Python lacks.
"""

import json
import sys
from pathlib import Path

from wandb.proto.wandb_internal_pb2 import Record

BLOCK_BYTES = 32768
HEADER_BYTES = 7
WHOLE = 1
LAST_PART = 4
LOSS_KEYS = {"loss", "train/loss"}


def records(log):
    """The file is in LevelDB's log format, behind a header. A run that goes on may end in half a record."""
    at = HEADER_BYTES
    record = b""
    while at + HEADER_BYTES <= len(log):
        end = at + HEADER_BYTES + int.from_bytes(log[at + 4 : at + 6], "little")
        if end > len(log):
            return
        record += log[at + HEADER_BYTES : end]
        if log[at + 6] in (WHOLE, LAST_PART):
            yield Record.FromString(record)
            record = b""
        padding = -end % BLOCK_BYTES
        at = end + padding if padding < HEADER_BYTES else end


def read(path):
    """Return the logged losses, and when the GPU monitor took its samples, in seconds of the epoch."""
    losses = []
    gpu_samples = []
    for record in records(path.read_bytes()):
        logged = record.history.item
        losses += [float(item.value_json) for item in logged if LOSS_KEYS & {item.key, *item.nested_key}]
        if any(item.key == "gpu.0.temp" for item in record.stats.item):
            gpu_samples.append(record.stats.timestamp.ToMilliseconds() / 1000)
    return {"losses": losses, "gpu_samples": gpu_samples}


if __name__ == "__main__":
    print(json.dumps(read(Path(sys.argv[1]))))
