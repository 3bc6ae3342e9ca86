"""Reinforcement learning on a CPU, without root: a trainer publishes its weights, and two replicas follow.

    pip install torch transformers
    python examples/train_policy.py

At each step the replicas fetch the new version and write continuations of a prompt. The trainer rewards
words that begin with "s", makes a policy-gradient step, and publishes again. The weights travel only through
the repository, so the replicas could be on other machines. docs/guides/checkpoints.md shows the output.
"""

import argparse
import hashlib
import multiprocessing
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch
import transformers
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from cw_snapshot.torch import Follower, Publisher

NAME = "policy.weights"
PROMPT = "In the morning we"
REPLICAS, SAMPLES, NEW_TOKENS = 2, 16, 12


def digest(model):
    """Return a hash of the weights as they are published."""
    tensors = (one.detach().bfloat16().view(torch.uint8).numpy() for one in model.parameters())
    return hashlib.sha256(b"".join(tensors)).hexdigest()[:12]


def replica(number, options, trainer):
    """Answer each version's id with samples from that version, and None with the digest."""
    torch.set_num_threads(1)
    torch.manual_seed(number)
    # Random weights: all that this model knows comes from the repository.
    model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(options.model)).eval()
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    prompts = tokenizer([PROMPT] * SAMPLES, return_tensors="pt")
    follower = Follower(options.repo, NAME)
    while version_id := trainer.recv():
        update = follower.stage(version_id)  # a server would go on answering meanwhile
        update.apply(model)
        trainer.send(follower.version)
        sampling = {"do_sample": True, "top_k": 0, "max_new_tokens": NEW_TOKENS, "eos_token_id": None}
        trainer.send(model.generate(**prompts, **sampling).tolist())
    trainer.send(digest(model))


def ask(replicas, message):
    for one in replicas:
        one.send(message)
    return [one.recv() for one in replicas]


def size_of(folder):
    return sum(path.stat().st_size for path in Path(folder, "packs").rglob("*") if path.is_file())


def train(options, replicas):
    model = AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32).eval()  # no dropout
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=options.lr, fused=True)
    # With these files, `cw-snapshot weights follow` makes a folder that transformers loads.
    with tempfile.TemporaryDirectory() as files:
        model.config.save_pretrained(files)
        tokenizer.save_pretrained(files)
        publisher = Publisher(options.repo, NAME, dtype=torch.bfloat16, files=files, keep_last=None)

    print("version  stored MB  applied after  reward  best sample")
    with publisher:
        for step in range(options.steps + 1):
            size, start = size_of(options.repo), time.monotonic()
            version_id = publisher.publish(model.state_dict(), version=step).result()
            assert ask(replicas, version_id) == [step] * REPLICAS
            seconds, stored = time.monotonic() - start, (size_of(options.repo) - size) / 1e6

            tokens = torch.tensor([sample for one in replicas for sample in one.recv()])
            texts = tokenizer.batch_decode(tokens[:, -NEW_TOKENS:])
            rewards = torch.tensor([sum(word[0] == "s" for word in text.split()) for text in texts]).float()
            best = " ".join(texts[rewards.argmax()].split())
            print(f"{step:7} {stored:10.2f} {seconds:12.2f} s {rewards.mean():7.2f}  {best}", flush=True)

            if step < options.steps:
                logits = model(tokens[:, :-1], logits_to_keep=NEW_TOKENS).logits
                log_probabilities = logits.log_softmax(-1).gather(-1, tokens[:, -NEW_TOKENS:, None])
                advantages = (rewards - rewards.mean()) / (rewards.std() + 1e-6)
                optimizer.zero_grad()
                (-advantages * log_probabilities.sum((1, 2))).mean().backward()
                optimizer.step()
    print("digests: trainer", digest(model), "replicas", *ask(replicas, None))


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--model", default="distilbert/distilgpt2", help="its name or folder")
    parser.add_argument("--repo", default="policy-repo", help="a directory; it is created if it is missing")
    parser.add_argument("--steps", type=int, default=15)
    parser.add_argument("--lr", type=float, default=5e-5)
    options = parser.parse_args()
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    if not Path(options.repo).exists():
        command = [sys.executable, "-m", "cw_snapshot.cli", "repo", "init", "--repo", options.repo]
        subprocess.run(command, check=True, stdout=sys.stderr)

    replicas = []
    for number in range(REPLICAS):
        ours, theirs = multiprocessing.Pipe()
        context = multiprocessing.get_context("fork")  # nothing has computed yet, and it saves the imports
        context.Process(target=replica, args=(number, options, theirs), daemon=True).start()
        theirs.close()
        replicas.append(ours)
    train(options, replicas)


if __name__ == "__main__":
    main()
