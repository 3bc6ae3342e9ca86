"""examples/train_policy.py, as an ordinary user would run it: `scripts/rollouts`."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from cw_snapshot.tensors.series import Series

pytestmark = pytest.mark.slow

PROJECT = Path(__file__).parents[2]
PYTHON = PROJECT / ".venv/rollouts/bin/python"
EXAMPLE = PROJECT / "examples" / "train_policy.py"
WITH_A_TINY_MODEL = """
import runpy, sys, tokenizers, torch, transformers
torch.set_num_threads(1)  # the example forks
words = ["?", "In", "the", "morning", "we", "sing", "swim", "sleep", "eat", "read", "walk", "and"]
tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel({one: at for at, one in enumerate(words)}, "?"))
tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="?").save_pretrained("tiny")
torch.manual_seed(0)
sizes = {"vocab_size": len(words), "n_positions": 32, "n_embd": 32, "n_layer": 1, "n_head": 2}
config = transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)
transformers.GPT2LMHeadModel(config).save_pretrained("tiny")
sys.argv.pop(0)
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def check_run(folder: Path, command: list[str | Path]) -> None:
    assert PYTHON.exists(), "run scripts/rollouts --install"
    printed = subprocess.check_output([PYTHON, *command], cwd=folder, text=True)
    print(printed)
    _, *steps, digests = (line.split() for line in printed.splitlines())
    assert [int(step[0]) for step in steps] == list(range(16))
    rewards = [float(step[4]) for step in steps]
    assert sum(rewards[-3:]) > 1.5 * sum(rewards[:3]), "the replicas sample from what the trainer has learned"
    _, _, trainer, _, *replicas = digests
    assert replicas == [trainer, trainer]
    assert Series(folder / "policy-repo", "policy.weights", None).find().summary["version"] == 15


def test_with_a_tiny_model(tmp_path: Path) -> None:
    check_run(tmp_path, ["-c", WITH_A_TINY_MODEL, EXAMPLE, "--model", "tiny", "--lr", "0.01"])


@pytest.mark.timeout(900)
def test_with_distilgpt2(tmp_path: Path) -> None:
    check_run(tmp_path, [EXAMPLE])
