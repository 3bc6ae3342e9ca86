"""`transformers serve` behind `weights follow`, with examples/reload_transformers.py: `scripts/rollouts`."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.support.engine import eventually
from tests.support.s3.servers import free_ports

pytestmark = [pytest.mark.slow]

PROJECT = Path(__file__).parents[2]
PYTHON = PROJECT / ".venv/rollouts/bin/python"
COMMAND = [sys.executable, "-m", "cw_snapshot.cli"]
NAME = "policy.weights"
PROMPT = "In the morning we"
LESSONS = [" swim in the cold lake", " read the logs of yesterday", " bake bread for the village"]
NEW_TOKENS = 5
PATIENCE_SECONDS = 300


class Policy:
    """The trainer's side: distilgpt2 in float32, published as bfloat16."""

    def __init__(self, folder: Path) -> None:
        import torch
        import transformers

        from cw_snapshot.torch import Publisher

        source = "distilbert/distilgpt2"
        self.model = transformers.AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32)
        self.tokenizer = transformers.AutoTokenizer.from_pretrained(source)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=5e-5, fused=True)
        transformers.AutoConfig.from_pretrained(source, dtype=torch.bfloat16).save_pretrained(
            folder / "files"
        )
        self.tokenizer.save_pretrained(folder / "files")
        self.publisher = Publisher(folder / "repo", NAME, dtype=torch.bfloat16, files=folder / "files")

    def publish_lesson(self, version: int) -> str:
        """Train on a sentence, publish the weights, and return the trainer's greedy answer."""
        tokens = self.tokenizer(PROMPT + LESSONS[version], return_tensors="pt").input_ids
        # At a low loss no two tokens are nearly tied, so rounding to bfloat16 does not change the answer.
        while (loss := self.model(tokens, labels=tokens).loss) > 0.05:
            self.optimizer.zero_grad()
            loss.backward()
            self.optimizer.step()
        self.publisher.publish(self.model.state_dict(), version=version).result()
        prompt = self.tokenizer(PROMPT, return_tensors="pt")
        tokens = self.model.generate(**prompt, do_sample=False, max_new_tokens=NEW_TOKENS)
        return self.tokenizer.decode(tokens[0, -NEW_TOKENS:])


class Host:
    """The replica's side: a folder, its follower and the engine."""

    def __init__(self, folder: Path, processes: ExitStack) -> None:
        self.folder = folder
        self.processes = processes
        self.served = folder / "served"
        (self.port,) = free_ports(1)
        self.follow = [*COMMAND, "weights", "follow", NAME, self.served, "--repo", folder / "repo"]
        reload = [PYTHON, PROJECT / "examples/reload_transformers.py", self.port]
        self.then = ["--then", shlex.join(map(str, reload))]

    def start_follower(self) -> None:
        self.processes.enter_context(running([*self.follow, *self.then], self.folder / "follower.log"))

    def wait_for_follower(self, text: str) -> None:
        eventually(text, lambda: text in (self.folder / "follower.log").read_text(), PATIENCE_SECONDS)

    def fetch(self) -> None:
        subprocess.run([*self.follow, "--once"], check=True)

    def refused_reload(self, *, before: str = "") -> str:
        """Fetch the newest version, and return the output of a reload that must fail."""
        command = [*self.follow, "--once", "--then", before + self.then[1]]
        ended = subprocess.run(command, capture_output=True, text=True, check=False)
        assert "the command of --then ended with status 1" in " ".join(ended.stderr.split()), ended.stderr
        assert ended.returncode
        return ended.stderr

    def start_engine(self, model: Path, *options: str) -> None:
        address = ["--host", "127.0.0.1", "--port", str(self.port)]
        command = [PYTHON, "-m", "transformers.cli.transformers", "serve", model, *address, *options]
        engine = self.processes.enter_context(running(command, self.folder / "engine.log"))

        def answers() -> bool:
            assert engine.poll() is None, "the engine has ended"
            with suppress(ConnectionError):
                return bool(self.answer())
            return False

        eventually("the engine answers", answers, PATIENCE_SECONDS, pause=0.5)

    def answer(self) -> str:
        request = json.dumps({"prompt": PROMPT, "max_tokens": NEW_TOKENS, "temperature": 0})
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE_SECONDS)) as engine:
            engine.request("POST", "/v1/completions", request, {"Content-Type": "application/json"})
            return json.load(engine.getresponse())["choices"][0]["text"]


@contextmanager
def running(command: list, log: Path) -> Iterator[subprocess.Popen]:
    with log.open("w") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True)
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print(log.read_text())


@pytest.fixture
def policy(tmp_path: Path) -> Iterator[Policy]:
    subprocess.run([*COMMAND, "repo", "init", "--repo", tmp_path / "repo"], check=True)
    made = Policy(tmp_path)
    with made.publisher:
        yield made


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    assert PYTHON.exists(), "run scripts/rollouts --install"
    with ExitStack() as processes:
        yield Host(tmp_path, processes)


def test_the_engine_answers_as_the_trainer_does_in_each_version(policy: Policy, host: Host) -> None:
    expected = [policy.publish_lesson(0)]
    host.start_follower()
    host.wait_for_follower("did not answer")  # the follower repeats the command until the engine is up
    host.start_engine(host.served)
    for version in range(3):
        if version:
            expected.append(policy.publish_lesson(version))
        host.wait_for_follower(f"\n{host.served} has version {version} ")
        answer = host.answer()
        print(f"version {version}: trainer {expected[-1]!r}, engine {answer!r}")
        assert answer == expected[-1]
    assert len(set(expected)) == 3


def test_the_engine_keeps_its_version_until_a_reload_can_succeed(policy: Policy, host: Host) -> None:
    first = policy.publish_lesson(0)
    host.fetch()
    host.start_engine(host.served)
    for version in (1, 2):  # the second would be patched into the file that the engine has mapped
        assert policy.publish_lesson(version) != first
        host.fetch()
    assert host.answer() == first

    incomplete = {name: one for name, one in policy.model.state_dict().items() if ".h.5." not in name}
    policy.publisher.publish(incomplete, version=3).result()
    assert "lacks transformer.h.5." in host.refused_reload()
    assert host.answer() == first


def test_a_reload_fails_if_the_engine_ignores_it(policy: Policy, host: Host) -> None:
    first = policy.publish_lesson(0)
    host.fetch()
    host.start_engine(host.served, "--api-server-count", "2")
    policy.publish_lesson(1)
    assert "kept its model" in host.refused_reload()
    assert host.answer() == first


def test_a_reload_fails_if_the_engine_serves_another_folder(policy: Policy, host: Host) -> None:
    policy.publish_lesson(0)
    policy.model.save_pretrained(host.folder / "files")
    host.start_engine(host.folder / "files")
    assert "did not load" in host.refused_reload()


def test_a_reload_fails_if_another_follower_changes_the_folder(policy: Policy, host: Host) -> None:
    policy.publish_lesson(0)
    policy.publish_lesson(1)
    host.fetch()
    host.start_engine(host.served)
    other = shlex.join(map(str, [*host.follow, "--once", "--at", "0"]))
    assert "Another follower changed" in host.refused_reload(before=f"{other} && ")
