"""Writes successive bfloat16 versions of distilgpt2: policy_gradient.py FOLDER COUNT

AdamW trains float32 weights at a learning rate of 1e-5, on the model's own samples, which are rewarded for
being short. The first steps are not written: Adam's first updates are larger than its later ones.
"""

import sys
from pathlib import Path

import numpy as np
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

NAME, SETTLING, SAMPLES, TOKENS = "distilbert/distilgpt2", 10, 4, 8
TOPICS = ("weather", "harbour", "market", "garden", "library", "concert", "kitchen")


def main(folder: Path, count: int) -> None:
    torch.manual_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(NAME)
    model = AutoModelForCausalLM.from_pretrained(NAME, dtype=torch.float32)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5, weight_decay=0.0, fused=True)
    for step in range(-SETTLING, count):
        text = f"On day {step + 20}, the {TOPICS[step % len(TOPICS)]} was"
        prompts = tokenizer([text] * SAMPLES, return_tensors="pt")
        samples = model.generate(**prompts, do_sample=True, min_new_tokens=TOKENS, max_new_tokens=TOKENS)
        rewards = torch.tensor([-float(len(tokenizer.decode(one))) for one in samples])
        logits = model(samples[:, :-1], logits_to_keep=TOKENS).logits
        surprise = torch.nn.functional.cross_entropy(logits.mT, samples[:, -TOKENS:], reduction="none")
        (surprise.mean(1) * (rewards - rewards.mean()) / (rewards.std() + 1e-6)).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step >= 0:
            words = {key: one.detach().bfloat16().view(torch.uint16) for key, one in model.named_parameters()}
            np.savez(folder / f"{step}.npz", **words)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
