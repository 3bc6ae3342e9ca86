"""A deterministic training on one GPU that prints `STEP LOSS`, and saves itself and exits at SIGTERM.

    saving_transformer.py WIDTH LAYERS SEQUENCES CHECKPOINT

It starts from the file CHECKPOINT if that exists.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).parents[1] / "gpu_check"))

from gpu_transformer import Decoder, train_step


def main() -> None:
    width, layers, sequences = map(int, sys.argv[1:4])
    checkpoint = Path(sys.argv[4])
    ending = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: ending.set())
    torch.use_deterministic_algorithms(True)
    torch.manual_seed(0)
    with torch.device("cuda"):
        model = Decoder(width, layers)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)
    step = 0
    if checkpoint.exists():
        saved = torch.load(checkpoint)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        step = saved["step"]
        del saved

    while not ending.is_set():
        step += 1
        torch.manual_seed(step)
        loss = train_step(model, optimizer, sequences).item()
        os.write(1, f"{step} {loss.hex()}\n".encode())
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, checkpoint)
    with checkpoint.open("rb") as file:
        os.fsync(file.fileno())


if __name__ == "__main__":
    main()
