"""`weights follow`. tests/tensors/ loads its folders with safetensors and transformers."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from cw_snapshot.cli import weights_cmd
from cw_snapshot.storage.catalog.kinds import EntryKind
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.tensors.folder import MODEL, read_version
from cw_snapshot.tensors.series import Series
from tests.support.cli.fixtures import Run
from tests.tensors.arrays import cut
from tests.tensors.trainer import NAME, Trainer


@pytest.fixture
def trainer(run: Run, repository: Path) -> Trainer:
    run("repo", "init")
    return Trainer(Repository.open(repository))


def test_once(run: Run, trainer: Trainer, tmp_path: Path) -> None:
    folder = tmp_path / "a folder; $x"
    words = ("weights", "follow", NAME, str(folder), "--once")
    assert run(*words).code == 6
    first, second = trainer.step(10), trainer.step(20)
    done = run(
        *words, "--json", "--then", 'echo "$CW_WEIGHTS_VERSION $CW_WEIGHTS_ID"; ls "$CW_WEIGHTS_FOLDER"'
    )
    assert (done.json["version"], done.json["id"], done.json["folder"]) == (20, second, str(folder))
    assert done.err.split() == ["20", second, "config.json", MODEL]
    assert run(*words, "--at", "10").out == f"{folder} has version 10 ({NAME}/{first})\n"
    failed = run(*words, "--then", "exit 7")
    assert failed.code == 4 and "status 7" in failed.err
    assert run(*words, "--prefix", "model").code == run(*words[:-1], "--json").code == 2
    assert run(*words[:3], str(folder / MODEL), "--once").code == 3


def test_a_checkpoint_needs_once_and_a_prefix(
    run: Run, snapshot: str, repository: Path, tmp_path: Path
) -> None:
    series = Series(repository, "m.checkpoints", EntryKind.CHECKPOINT)
    weight = np.arange(1000, dtype=np.float32)
    series.commit(
        [series.write(0, dict(cut("model.w", weight, 1) + cut("models.w", -weight, 1)), {})], "step-1"
    )
    words = ("weights", "follow", "m.checkpoints", str(tmp_path / "export"))
    assert "--once" in run(*words).err
    assert "keys: model, models" in run(*words, "--once").err
    assert run(*words, "--once", "--prefix", "model.", "--at", "step-1").code == 0
    exported = (tmp_path / "export" / MODEL).read_bytes()
    assert exported[4096:] == weight.tobytes() and b',"w":{' in exported
    assert snapshot and run("weights", "follow", "llama", str(tmp_path / "other")).code == 3


def test_a_command_that_fails_is_run_again(
    run: Run, trainer: Trainer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(weights_cmd, "_RETRY_SECONDS", 0)
    monkeypatch.chdir(tmp_path)
    trainer.step(1)
    then = f"echo >> tries; [ $(wc -l < tries) = 3 ] && kill -TERM {os.getpid()}; exit 1"
    done = run("weights", "follow", NAME, "served", "--then", then)
    assert (done.code, done.out, done.err.count("warning:")) == (4, "", 1)


def test_a_signal_while_any_folder_on_the_way_is_closed_is_no_refusal(
    run: Run, trainer: Trainer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer.step(1)
    folder = tmp_path / "models" / "llama" / "served"
    real_close = os.close
    signal_at: set[Path] = set()

    def close(descriptor: int) -> None:
        path = Path(f"/proc/self/fd/{descriptor}").resolve()
        real_close(descriptor)
        if path in signal_at:
            signal_at.clear()
            signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr(os, "close", close)
    for closed in (folder, *folder.parents[:2]):
        signal_at.add(closed)
        done = run("weights", "follow", NAME, str(folder), "--once")
        assert done.code == 4, done.err


@pytest.mark.quick("weights")
def test_it_waits_for_the_first_version_and_follows(trainer: Trainer, tmp_path: Path) -> None:
    words = [Path(sys.executable).with_name("cw-snapshot"), "weights", "follow", NAME, tmp_path / "served"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as follower:
        try:
            assert "waiting for the first version" in follower.stdout.readline()
            for version in (5, 6, 5):
                id_ = trainer.step(version)
                assert f"has version {version} ({NAME}/{id_})" in follower.stdout.readline()
                assert read_version(tmp_path / "served" / MODEL).id == id_
        finally:
            follower.send_signal(signal.SIGTERM)
    assert follower.returncode == 4
