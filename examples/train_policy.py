"""Reinforcement learning on a CPU, without root: TRL trains and publishes weights, and two replicas follow.

    pip install torch trl==1.20.0
    python examples/train_policy.py

TRL's GRPOTrainer rewards words that begin with "s", and `PublishEachStep` publishes the weights after each
step. The replicas fetch that version and write the next continuations of a prompt. The weights travel only
through the repository, so the replicas could be on other machines. docs/guides/checkpoints.md shows the
output.

TRL's version is pinned because TRL calls `rollout_func` experimental. The callback does not depend on TRL.
"""

import argparse
import hashlib
import multiprocessing
import tempfile
import time
from pathlib import Path

import torch
import transformers
from datasets import Dataset
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer, PrinterCallback, TrainerCallback
from trl import GRPOConfig, GRPOTrainer

from cw_snapshot.torch import Follower, Publisher, init_repository

NAME = "policy.weights"
PROMPT = "In the morning we"
REPLICAS, SAMPLES, NEW_TOKENS = 2, 16, 12


class PublishEachStep(TrainerCallback):
    """Publishes the weights of a Trainer when the training begins, and after each step.

    With DDP, give this callback only to the Trainer of rank 0.
    """

    def __init__(self, publisher):
        self.publisher = publisher
        self.visible = None  # a future of the last version's id

    def on_step_end(self, args, state, control, model, **_):
        self.visible = self.publisher.publish(model.state_dict(), version=state.global_step)

    on_train_begin = on_step_end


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


def score(text):
    return sum(word[0] == "s" for word in text.split())


def reward(completions, **_):
    return [float(score(text)) for text in completions]


def make_publisher(options, tokenizer):
    # With these files, `cw-snapshot weights follow` makes a folder that an inference engine loads.
    with tempfile.TemporaryDirectory() as files:
        AutoConfig.from_pretrained(options.model, dtype=torch.bfloat16).save_pretrained(files)
        tokenizer.save_pretrained(files)
        return Publisher(options.repo, NAME, dtype=torch.bfloat16, files=files, keep_last=None)


def train(options, replicas, output_dir):
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    publishing = PublishEachStep(make_publisher(options, tokenizer))
    sizes = [size_of(options.repo)]

    def rollout(_prompts, trainer):
        """Return the replicas' samples from the version that was published last, and print a line."""
        step, start = trainer.state.global_step, time.monotonic()
        assert ask(replicas, publishing.visible.result()) == [step] * REPLICAS
        seconds = time.monotonic() - start
        sizes.append(size_of(options.repo))

        samples = [sample for one in replicas for sample in one.recv()]
        completions = [sample[-NEW_TOKENS:] for sample in samples]
        texts = tokenizer.batch_decode(completions)
        stored, mean = (sizes[-1] - sizes[-2]) / 1e6, sum(map(score, texts)) / len(texts)
        best = " ".join(max(texts, key=score).split())
        print(f"{step:7} {stored:10.2f} {seconds:7.2f} s {mean:7.2f}  {best}", flush=True)
        prompts = [sample[:-NEW_TOKENS] for sample in samples]
        return {"prompt_ids": prompts, "completion_ids": completions, "logprobs": None}

    config = GRPOConfig(
        output_dir,
        max_steps=options.steps,
        learning_rate=options.lr,
        lr_scheduler_type="constant",
        num_generations=REPLICAS * SAMPLES,
        per_device_train_batch_size=REPLICAS * SAMPLES,
        disable_dropout=True,
        use_cpu=True,
        bf16=False,  # slow on most CPUs
        activation_checkpointing=False,
        save_strategy="no",
        disable_tqdm=True,
    )
    trainer = GRPOTrainer(
        AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32),
        reward,
        config,
        Dataset.from_dict({"prompt": [PROMPT]}),
        processing_class=tokenizer,
        callbacks=[publishing],
        rollout_func=rollout,
    )
    trainer.remove_callback(PrinterCallback)

    print("version  stored MB    waited  reward  best sample")
    with publishing.publisher:
        trainer.train()
        rollout([PROMPT], trainer)  # the last version
    print("digests: trainer", digest(trainer.model), "replicas", *ask(replicas, None))


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--model", default="distilbert/distilgpt2", help="its name or folder")
    parser.add_argument("--repo", default="policy-repo", help="a directory; it is created if it is missing")
    parser.add_argument("--steps", type=int, default=15)
    parser.add_argument("--lr", type=float, default=5e-5)
    options = parser.parse_args()
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    init_repository(options.repo)

    replicas = []
    for number in range(REPLICAS):
        ours, theirs = multiprocessing.Pipe()
        context = multiprocessing.get_context("fork")  # nothing has computed yet, and it saves the imports
        context.Process(target=replica, args=(number, options, theirs), daemon=True).start()
        theirs.close()
        replicas.append(ours)
    with tempfile.TemporaryDirectory() as output_dir:
        train(options, replicas, output_dir)


if __name__ == "__main__":
    main()
