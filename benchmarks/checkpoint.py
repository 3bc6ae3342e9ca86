"""What a checkpoint of weights and optimizer state costs a training, and how fast it is saved and loaded."""

from __future__ import annotations

import gc
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
import warnings
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
import transformers
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType
from torch.utils._pytree import tree_leaves, tree_map_only

from benchmarks.report import Report, against, options_of
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.torch import Reader, Writer
from cw_snapshot.torch.transformers import TrainerCheckpoints

MODEL, TOKENS, NAME = "distilbert/distilgpt2", 64, "benchmark.checkpoints"
DEFAULT = "cw-snapshot, without defer"
OURS, ASYNC, TUNED, PLAIN = "cw-snapshot", "dcp.async_save", "dcp.async_save, tuned", "torch.save"
TRAINER = "the Trainer's own save"
ROWS = (
    ("stall", "ms", ASYNC, 1 / 5),
    ("stall", "ms", TUNED, 1),
    ("stall", "ms", PLAIN, 1 / 25),
    ("steps_lost", "steps", ASYNC, 1),
    ("steps_lost_with_stall", "steps", ASYNC, None),
    ("gil_waits", "times", ASYNC, None),
    ("processor_time", "s", ASYNC, None),
    ("until_durable", "s", ASYNC, 1.3),
    ("load_cached", "s", ASYNC, 1.3),
    ("load_processor_time", "s", ASYNC, None),
    ("load_from_disk", "s", ASYNC, 1.3),
    ("stored", "MB", ASYNC, None),
)
"""Each row's name, unit, peer and goal."""


class Training:
    def __init__(self, quick: bool) -> None:
        self.model = transformers.GPT2LMHeadModel.from_pretrained(MODEL, n_layer=3 if quick else 6).train()
        if quick:
            self.model.resize_token_embeddings(4096)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 1e-5, fused=True)
        # It runs after the global hooks, of which ours is one.
        self.optimizer.register_step_pre_hook(self._note_start)
        self._started = 0.0
        config = transformers.AutoConfig.from_pretrained(MODEL, n_embd=24, vocab_size=512)
        self._narrow = transformers.GPT2LMHeadModel(config)

    def state(self) -> dict[str, Any]:
        return {"model": self.model.transformer.state_dict(), "optimizer": self.optimizer.state_dict()}

    def step(self, staged: Future[Any] | None = None) -> float:
        """Return the seconds that the optimizer has waited for a copy."""
        _backward(self.model, TOKENS)
        begun = _clock()
        if staged:
            staged.result()
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=False)
        return self._started - begun

    def short_steps(self, done: Callable[[], bool]) -> tuple[float, float]:
        """Run steps of tiny operators, which need the GIL all the time, as does a thread that launches a
        GPU's kernels. Return the processor seconds of a step, and the seconds that all have slept.
        """
        count, begun, ran = 0, _clock(), time.thread_time()
        while not count or not done():
            _backward(self._narrow, 4)
            count += 1
        ran = time.thread_time() - ran
        return ran / count, _clock() - begun - ran

    def _note_start(self, *_: object) -> None:
        self._started = _clock()


def _clock() -> float:
    """Return seconds, less those that this thread has waited for a CPU: that depends on other programs."""
    return time.monotonic() - int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9


def _sleeps() -> int:
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw


def _backward(model: Any, count: int) -> None:
    tokens = torch.randint(model.config.vocab_size, (1, count))
    model(tokens, labels=tokens, use_cache=False).loss.backward()


class Trial:
    """One round of one way to save, in an empty folder."""

    def __init__(self, training: Training, way: str, folder: Path, stager: DefaultStager) -> None:
        self.training, self.way, self.folder, self.stager = training, way, folder, stager
        folder.mkdir()
        if way in (OURS, DEFAULT):
            self.writer = Writer(
                Repository.init(open_backend(str(folder), create=True)), NAME, defer=way == OURS
            )

    def measure(self) -> dict[str, float]:
        found = {"machine_load": os.getloadavg()[0]}
        if self.way in (OURS, ASYNC):
            self.training.step()
            found |= self._background()
            self.training.step()
        before = self._stored()
        found |= self._stall()
        found["stored"] = (self._stored() - before) / 1e6
        if self.way in (OURS, ASYNC):
            found |= self._loads()
            found["steps_lost_with_stall"] = found["steps_lost"] + found["stall"] / 1e3 / found["short_step"]
        if self.way in (DEFAULT, ASYNC):
            found["beside_busy_cores"] = self._beside_busy_cores()
        shutil.rmtree(self.folder)
        return found

    def _save(self, state: dict[str, Any], label: str) -> tuple[Future[Any] | None, Future[Any]]:
        """Return a future of the copy, if the caller must wait for that, and one of the save."""
        path = self.folder / label
        if self.way in (OURS, DEFAULT):
            return None, dcp.async_save(state, storage_writer=self.writer, checkpoint_id=label)
        if self.way == ASYNC:
            return None, dcp.async_save(state, checkpoint_id=path)
        if self.way == TUNED:
            mode = AsyncCheckpointerType.PROCESS
            answer = dcp.async_save(
                state, checkpoint_id=path, async_checkpointer_type=mode, async_stager=self.stager
            )
            return answer.staging_completion, answer.upload_completion
        with path.open("wb") as file:
            torch.save(state, file)
            file.flush()
            os.fsync(file.fileno())
        (done := Future[None]()).set_result(None)
        return None, done

    def _background(self) -> dict[str, float]:
        state = self.training.state()
        self._saved = [one.clone() for one in tree_leaves(state) if isinstance(one, torch.Tensor)]
        begun = time.process_time()
        _, saved = self._save(state, "first")
        own, sleeps = time.thread_time(), _sleeps()
        step, slept = self.training.short_steps(saved.done)
        found = {"steps_lost": slept / step, "short_step": step, "gil_waits": _sleeps() - sleeps}
        processor = time.process_time() - begun - (time.thread_time() - own)
        saved.result()
        return found | {"processor_time": processor}

    def _stall(self) -> dict[str, float]:
        state, ended = self.training.state(), Future[float]()
        begun, call = time.monotonic(), _clock()
        staged, saved = self._save(state, "second")
        call = _clock() - call
        saved.add_done_callback(lambda _: ended.set_result(time.monotonic()))
        waited = self.training.step(staged)
        saved.result()
        return {"stall": 1e3 * (call + waited), "call": 1e3 * call, "until_durable": ended.result() - begun}

    def _beside_busy_cores(self) -> float:
        """Return the seconds of a blocking save while a process spins on each core, as data loaders do."""
        state = self.training.state()
        writer = self.writer if self.way == DEFAULT else dcp.FileSystemWriter(self.folder / "busy")
        spinners = [subprocess.Popen(["sh", "-c", "while :; do :; done"]) for _ in os.sched_getaffinity(0)]
        try:
            begun = time.monotonic()
            dcp.save(state, storage_writer=writer)
            return time.monotonic() - begun
        finally:
            for spinner in spinners:
                spinner.kill()
                spinner.wait()

    def _loads(self) -> dict[str, float]:
        found, target = {}, tree_map_only(torch.Tensor, torch.zeros_like, self.training.state())
        tensors = [one for one in tree_leaves(target) if isinstance(one, torch.Tensor)]
        for path in self._files():
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        for row in ("load_from_disk", "load_cached"):
            torch._foreach_zero_(tensors)
            begun, processor = time.monotonic(), time.process_time()
            if self.way == OURS:
                dcp.load(target, storage_reader=Reader(self.folder, NAME), checkpoint_id="first")
            else:
                dcp.load(target, checkpoint_id=self.folder / "first")
            found[row] = time.monotonic() - begun
            found["load_processor_time"] = time.process_time() - processor
            if not all(map(torch.equal, tensors, self._saved)):
                sys.exit(f"{self.way} has loaded other tensors than it saved")
        return found

    def _files(self) -> list[Path]:
        return [path for path in self.folder.rglob("*") if path.is_file()]

    def _stored(self) -> int:
        return sum(path.stat().st_size for path in self._files())


class TrainerStalls(transformers.TrainerCallback):  # type: ignore[misc]
    """Notes the seconds that each save of a Hugging Face Trainer takes from its training."""

    def __init__(self) -> None:
        self.seconds: list[float] = []
        self.checkpoints: TrainerCheckpoints | None = None
        self._begun = 0.0

    def on_step_end(self, args: Any, state: Any, control: Any, **_: object) -> None:
        if control.should_save and self.checkpoints:
            self.checkpoints.wait()  # real saves are minutes apart
        self._begun = _clock()

    def on_save(self, *_: object, **__: object) -> None:
        self.seconds.append(_clock() - self._begun)

    def on_pre_optimizer_step(self, *_: object, **__: object) -> None:
        self._begun = _clock()

    def before_step(self, *_: object) -> None:
        """Add the time that the optimizer has waited for a deferred copy."""
        if self.seconds:
            self.seconds[-1] += _clock() - self._begun


def _trainer_stalls(way: str, folder: Path, quick: bool) -> list[float]:
    """Return the milliseconds of each save but the first, which allocates the buffers."""
    saves = 1 + (2 if quick else 7)
    training = Training(quick)
    stalls = TrainerStalls()
    training.optimizer.register_step_pre_hook(stalls.before_step)
    arguments = transformers.TrainingArguments(
        str(folder / "output"),
        max_steps=2 * saves + 1,  # a step follows each save that counts
        save_steps=2,
        save_total_limit=1,
        per_device_train_batch_size=1,
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
    )
    rows = torch.randint(training.model.config.vocab_size, (arguments.max_steps, TOKENS))
    trainer = transformers.Trainer(
        training.model,
        arguments,
        train_dataset=[{"input_ids": row, "labels": row} for row in rows],
        optimizers=(training.optimizer, None),
        callbacks=[stalls],
    )
    trainer.remove_callback(transformers.PrinterCallback)
    if way != TRAINER:
        repository = Repository.init(open_backend(str(folder / "repository"), create=True))
        stalls.checkpoints = TrainerCheckpoints(trainer, repository, NAME, defer=way == OURS)
    trainer.train()
    return [1e3 * one for one in stalls.seconds[1:saves]]


def _add_trainer_rows(report: Report, parent: str, quick: bool) -> None:
    stalls = {}
    for way in (DEFAULT, TRAINER, OURS):
        with tempfile.TemporaryDirectory(dir=parent) as folder:
            stalls[way] = _trainer_stalls(way, Path(folder), quick)
        gc.collect()
        report.samples += [{"way": way, "trainer_stall": one} for one in stalls[way]]
    for name, way in (("trainer_stall_by_default", DEFAULT), ("trainer_stall", OURS)):
        report.add(against(name, stalls[way], stalls[TRAINER], unit="ms", peer=TRAINER, most=1 / 4))


def main() -> int:
    parser = options_of(__doc__ or "")
    parser.add_argument("--folder", default="/var/tmp", help="on the disk to save to; default: /var/tmp")
    parser.add_argument("--only-trainer", action="store_true", help="only the Hugging Face Trainer's rows")
    options, report = parser.parse_args(), Report("checkpoint")
    warnings.simplefilter("ignore")
    transformers.logging.set_verbosity_error()
    torch.set_num_threads(1)
    _add_trainer_rows(report, options.folder, options.quick)
    if options.only_trainer:
        return report.finish(options.json)
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo"}
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    training = Training(options.quick)
    training.step()
    # As torchtitan's fastest mode: another process writes, from shared buffers that a thread fills.
    stager = DefaultStager(
        StagingOptions(use_pinned_memory=False, use_shared_memory=True, use_non_blocking_copy=False)
    )
    columns: dict[tuple[str, str], list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory(dir=options.folder) as folder:
        for turn in range(1 + (3 if options.quick else 7)):
            for way in (OURS, DEFAULT, ASYNC, TUNED, PLAIN)[:: 1 if turn % 2 else -1]:
                found = Trial(training, way, Path(folder, "trial"), stager).measure()
                report.samples.append({"way": way, "round": turn, **found})
                if turn:  # the first allocates the buffers, and starts DCP's process
                    for name, value in found.items():
                        columns[way, name].append(value)
    stager.close()
    report.add(
        against(
            "stall_by_default",
            columns[DEFAULT, "stall"],
            columns[ASYNC, "stall"],
            unit="ms",
            peer=ASYNC,
            most=1,
        )
    )
    busy = columns[DEFAULT, "beside_busy_cores"], columns[ASYNC, "beside_busy_cores"]
    report.add(against("blocking_save_beside_busy_cores", *busy, unit="s", peer="dcp.save", most=2))
    for name, unit, peer, most in ROWS:
        row = against(name, columns[OURS, name], columns[peer, name], unit=unit, peer=peer, most=most)
        report.add(replace(row, peer="dcp.load") if name.startswith("load") else row)
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
