"""A deterministic training of a transformer on one GPU, which prints `RANK STEP LOSS` after each step.

    gpu_transformer.py WIDTH LAYERS SEQUENCES NAP_SECONDS

Each step adds up the gradients of two batches of SEQUENCES texts. Their activations need several times the
memory of the weights and the optimizer, as in a large training.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator

# cuBLAS is deterministic only with this variable, which must be set before CUDA is initialized.
os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"

import torch
from torch import nn

WORDS = 1024
TOKENS = 256
HEAD_WIDTH = 64
BATCHES = 2


class Decoder(nn.Module):  # type: ignore[misc]
    def __init__(self, width: int, layers: int) -> None:
        super().__init__()
        self.words = nn.Embedding(WORDS, width)
        self.places = nn.Parameter(torch.randn(TOKENS, width))
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(
                width, width // HEAD_WIDTH, 4 * width, activation="gelu", batch_first=True, norm_first=True
            )
            for _ in range(layers)
        )
        self.head = nn.Linear(width, WORDS)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(TOKENS))

    def forward(self, texts: torch.Tensor) -> torch.Tensor:
        hidden = self.words(texts[:, :-1]) + self.places
        for layer in self.layers:
            hidden = layer(hidden, self.mask, is_causal=True)
        return nn.functional.cross_entropy(self.head(hidden).flatten(0, 1), texts[:, 1:].flatten())


def train_step(model: Decoder, optimizer: torch.optim.Optimizer, sequences: int) -> torch.Tensor:
    optimizer.zero_grad()
    for _ in range(BATCHES):
        loss = model(torch.randint(WORDS, (sequences, TOKENS + 1)).cuda())
        loss.backward()
    optimizer.step()
    return loss


def train(width: int, layers: int, sequences: int) -> Iterator[float]:
    """Yield the loss of each step."""
    torch.use_deterministic_algorithms(True)
    torch.manual_seed(0)
    model = Decoder(width, layers).cuda()
    optimizer = torch.optim.AdamW(model.parameters())
    while True:
        yield train_step(model, optimizer, sequences).item()


def main() -> None:
    losses = train(*map(int, sys.argv[1:4]))
    for step, loss in enumerate(losses, 1):
        os.write(1, f"{os.environ.get('RANK', '0')} {step} {loss.hex()}\n".encode())
        time.sleep(float(sys.argv[4]))


if __name__ == "__main__":
    main()
