"""Saves a checkpoint when the file save-N appears, and fails at one that exists, as accelerate does.

Usage: saver.py [--output_dir FOLDER]. Only tree 0 saves.
"""

import itertools
import os
import sys
import time
from pathlib import Path

out = Path(sys.argv[2] if sys.argv[1:] else "out", "checkpoints")
print("found", *sorted(path.name for path in out.glob("*")), flush=True)
for number in itertools.count():
    while not Path(f"save-{number}").exists() or os.environ.get("NODE_RANK", "0") != "0":
        time.sleep(0.02)
    (out / f"checkpoint_{number}").mkdir(parents=True)
    (out / f"checkpoint_{number}/weights").write_text(os.urandom(8).hex())
    print("saved", number, flush=True)
