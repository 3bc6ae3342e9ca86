"""The tokenizer or processor that the Trainer saves beside a model. Only exports read it."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import torch


def tokenizer_entries(trainer: Any) -> dict[str, torch.Tensor]:
    """Return each of its files as a tensor of bytes: a vocabulary is too large for a manifest.

    Writing a large vocabulary takes longer than a save may stall, so call this once, before the training.
    """
    tokenizer = trainer.processing_class
    if tokenizer is None:
        tokenizer = getattr(trainer.data_collator, "tokenizer", None)
    if not hasattr(tokenizer, "save_pretrained"):
        return {}
    with tempfile.TemporaryDirectory(prefix="cw-snapshot-") as folder:
        tokenizer.save_pretrained(folder)
        return {
            f"tokenizer_files.{path.relative_to(folder)}": torch.from_numpy(np.fromfile(path, np.uint8))
            for path in sorted(Path(folder).rglob("*"))
            if path.is_file()
        }
