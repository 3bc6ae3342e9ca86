"""Exports and imports against the real torch, transformers and Lightning. test_exchange.py runs these."""

from __future__ import annotations

import argparse
import dataclasses
import enum
import io
import json
import os
import shutil
import subprocess
import sys
import traceback
import warnings
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping
from contextlib import redirect_stdout
from datetime import datetime, timedelta, timezone
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.checkpoint.state_dict import get_state_dict

from cw_snapshot.errors import CwError
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.tensors.exchange import archives, dcp_folder, name_check, saved_names, stored
from cw_snapshot.tensors.exchange.exporting import export_checkpoint
from cw_snapshot.tensors.exchange.importing import import_checkpoint
from cw_snapshot.tensors.layout import DTYPES
from cw_snapshot.torch import Reader, Writer


def assert_same(found: Any, wanted: Any, where: str = "") -> None:
    """Compare types, keys and bits. Mappings may differ in order."""
    if isinstance(wanted, torch.Tensor):
        assert (found.dtype, found.shape) == (wanted.dtype, wanted.shape), where
        assert _bits(found) == _bits(wanted), where
        return
    assert type(found) is type(wanted), (where, found, wanted)
    if isinstance(wanted, Mapping):
        assert set(found) == set(wanted), (where, set(found) ^ set(wanted))
        for key, one in wanted.items():
            assert_same(found[key], one, f"{where}.{key}")
    elif isinstance(wanted, list | tuple):
        for at, pair in enumerate(zip(found, wanted, strict=True)):
            assert_same(*pair, f"{where}.{at}")
    elif isinstance(wanted, io.BytesIO):
        assert found.getvalue() == wanted.getvalue(), where
    else:
        assert repr(found) == repr(wanted), where


def _bits(tensor: torch.Tensor) -> bytes:
    copy = torch.empty(tensor.shape, dtype=tensor.dtype).copy_(tensor.detach())
    return copy.reshape(-1).view(torch.uint8).numpy().tobytes() if copy.numel() else b""


def blank(state: Any) -> Any:
    """Return a state of the same structure, to load into."""
    if isinstance(state, torch.Tensor):
        return torch.empty(state.shape, dtype=state.dtype).fill_(1)
    if isinstance(state, dict):
        return type(state)({key: blank(one) for key, one in state.items()})
    if isinstance(state, list) and any(isinstance(one, dict | torch.Tensor) for one in state):
        return [blank(one) for one in state]
    return "not loaded"


def assert_reader_gives(repository: Repository, name: str, state: Any) -> None:
    dcp.load(loaded := blank(state), storage_reader=Reader(repository, name))
    assert_same(loaded, state)


def refusal(code: str, function: Any, *arguments: Any, **options: Any) -> str:
    with pytest.raises(CwError) as caught:
        function(*arguments, **options)
    assert caught.value.code == code, caught.value.message
    return "\n".join([caught.value.message, *caught.value.evidence])


def stepped(model: torch.nn.Module) -> torch.optim.Optimizer:
    optimizer = torch.optim.AdamW(model.parameters())
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
    optimizer.step()
    return optimizer


def small_model() -> torch.nn.Module:
    return torch.nn.Sequential(torch.nn.Linear(30, 50), torch.nn.BatchNorm1d(50)).to(torch.bfloat16)


def case_model_and_optimizer_go_out_and_come_back(repository: Repository, folder: Path) -> None:
    model = small_model()
    weights, moments = get_state_dict(model, stepped(model))
    state = {"model": dict(weights), "optimizer": moments, "step": 7, "empty": torch.zeros(0, 3)}
    dcp.save(state, storage_writer=Writer(repository, "run"), checkpoint_id="step-7")
    dcp.save({"step": 8}, storage_writer=Writer(repository, "run"), checkpoint_id="step-8")
    # Small limits, so that tensors are cut, files are several, and zip64 is used.
    with (
        mock.patch.object(stored, "WINDOW", 256),
        mock.patch.object(archives, "_WIDE", 2000),
        mock.patch.multiple(dcp_folder, LARGEST_SHARD=1000, _FILE_SIZE=9000),
    ):
        for form in ("dcp", "torch"):
            assert not export_checkpoint(
                repository, "run", folder / form, to=form, checkpoint_id="step-7"
            ).classes
    dcp.load(loaded := blank(state), checkpoint_id=folder / "dcp")
    assert_same(loaded, state)
    dcp_to_torch_save(folder / "dcp", folder / "converted")
    for file in ("torch", "converted"):
        assert_same(torch.load(folder / file), state)
    assert_same(torch.load(folder / "torch", mmap=True), state)
    for form in ("dcp", "torch"):
        assert import_checkpoint(repository, form, folder / form).form == form
        assert_reader_gives(repository, form, state)


def case_integer_keys_that_dcp_made_text_return(repository: Repository, folder: Path) -> None:
    optimizer = stepped(small_model())
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [3, 9])
    fresh = torch.optim.SGD(small_model().parameters())
    state = {"adam": optimizer.state_dict(), "lr": scheduler.state_dict(), "fresh": fresh.state_dict()}
    dcp.save(state, storage_writer=Writer(repository, "run"))
    export_checkpoint(repository, "run", folder / "out.pt", to="torch")
    assert_same(torch.load(folder / "out.pt"), state)


def awkward_tensors() -> dict[str, Any]:
    base = torch.randn(40, 60)
    return {
        "base": base,
        "tied": base,
        "transposed": base.T,
        "window": base[3:30:2, 5:50:7],
        "expanded": base[1].expand(5, 60),
        "channels_last": torch.randn(2, 3, 4, 5).to(memory_format=torch.channels_last),
        "scalar": base[7, 9],
        "empty": base[40:],
        "parameter": torch.nn.Parameter(torch.randn(3)),
        "large": torch.randn(1500, 1500).T,
    }


def case_stock_files_import_bit_for_bit(repository: Repository, folder: Path) -> None:
    model = small_model()
    state = {"model": model.state_dict(), "optimizer": stepped(model).state_dict(), **awkward_tensors()}
    state |= {"none": {}, "list": [torch.ones(2), 3, {}], "pair": (torch.ones(2), {1: None})}
    ways = {"zip": {}, "old": {"_use_new_zipfile_serialization": False}, "five": {"pickle_protocol": 5}}
    for name, options in ways.items():
        torch.save(state, folder / name, **options)
        import_checkpoint(repository, name, folder / name)
        assert_reader_gives(repository, name, state)
        export_checkpoint(repository, name, folder / f"{name}.pt", to="torch")
        assert_same(again := torch.load(folder / f"{name}.pt"), state)
        assert list(again) == list(state) and again["model"]._metadata == state["model"]._metadata
    dcp.save(state, checkpoint_id=folder / "dcp")
    import_checkpoint(repository, "dcp", folder / "dcp")
    assert_reader_gives(repository, "dcp", state)


def case_every_dtype_and_value(repository: Repository, folder: Path) -> None:
    noise = torch.randint(0, 2, (4, 16), dtype=torch.uint8)
    state: dict[Any, Any] = {
        name: noise.clone().view(getattr(torch, name)) for name in DTYPES if "float4" not in name
    }
    state["safe"] = [None, True, -(1 << 70), 1 << 40, float("inf"), -0.0, "\ud800é", b"", b"\xff", 1j, {1, 2}]
    state["torch"] = (torch.Size([2]), torch.bfloat16, torch.device("cuda:1"))
    state["mappings"] = (Counter("aab"), OrderedDict(b=1, a=2), {(1, 2): 3}, bytearray(b"x"))
    state["large_tuple"] = (torch.randn(1 << 19), "x")
    others = (
        *(frozenset([1]), range(1, 9, 2), deque([1], 4), deque(), defaultdict(int, a=1), io.BytesIO(b"abc")),
        *(argparse.Namespace(lr=0.1), SimpleNamespace(a=1), Path("/a/b"), timedelta(1, 2, 3), 1 << 3000),
        torch.__version__,
        *(datetime(2020, 1, 2, 3, 4, 5, 6), datetime(2020, 1, 2, tzinfo=timezone(timedelta(hours=2)))),
        *(np.random.get_state(), np.arange(6.0).reshape(2, 3).T, np.float32(1.5), np.array(["ab"])),
    )
    for name, value in {"safe": state, "others": {"all": others}, "bare": torch.ones(3)}.items():
        torch.save(value, folder / name)
        import_checkpoint(repository, name, folder / name)
        done = export_checkpoint(repository, name, folder / f"{name}.pt", to="torch")
        assert bool(done.classes) == (name == "others")
        assert_same(torch.load(folder / f"{name}.pt", weights_only=not done.classes), value)
        assert_same(torch.load(folder / f"{name}.pt", weights_only=False), value)
        import_checkpoint(repository, name, folder / f"{name}.pt")
    assert_reader_gives(repository, "others", {"all": others})


class Phase(enum.Enum):
    WARM = "warm"


class Span(NamedTuple):
    start: int
    phase: Phase


@dataclasses.dataclass(frozen=True, slots=True)
class Schedule:
    span: Span
    rate: float


class Outer:
    class Inner(enum.Enum):
        ONE = 1


def case_classes_of_the_training(repository: Repository, folder: Path) -> None:
    state = {"schedule": Schedule(Span(1, Phase.WARM), 0.5), "w": torch.ones(2)}
    dcp.save({**state, "inner": Outer.Inner.ONE}, storage_writer=Writer(repository, "run"))
    for form in ("dcp", "torch"):
        export = (export_checkpoint, repository, "run", folder / form)
        assert "inner: '__main__.Outer.Inner'" in refusal("unsupported-entries", *export, to=form)
        done = export_checkpoint(*export[1:], to=form, skip_unsupported=True)
        assert len(done.left_out) == 1 and "__main__.Schedule" in done.classes
        text = refusal("unsupported-entries", import_checkpoint, repository, "back", folder / form)
        assert "schedule: __main__.Schedule" in text and not repository.list_snapshots("back")
        import_checkpoint(repository, form, folder / form, skip_unsupported=True)
        assert_reader_gives(repository, form, {"w": state["w"]})
    assert_same(torch.load(folder / "torch", weights_only=False), state)
    dcp.load(loaded := blank(state), checkpoint_id=folder / "dcp")
    assert_same(loaded, state)


def case_tensors_that_are_not_their_bytes_are_refused(repository: Repository, folder: Path) -> None:
    conjugated = torch.tensor([1j]).conj()
    torch.save({"c": conjugated, "s": torch.eye(2).to_sparse(), "m": torch.nn.Linear(1, 1)}, folder / "odd")
    text = refusal("unsupported-entries", import_checkpoint, repository, "run", folder / "odd")
    assert "c: a tensor that is a conj" in text and "_rebuild_sparse_tensor" in text and "Linear" in text
    torch.save({"bomb": torch.zeros(1).expand(1 << 40)}, folder / "bomb")
    assert "expand to" in refusal("import-refused", import_checkpoint, repository, "run", folder / "bomb")


def _save_shards(rank: int, repository: Repository, folder: Path, state: Mapping[str, torch.Tensor]) -> None:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Shard, distribute_tensor

    dist.init_process_group("gloo", init_method=f"file://{folder}/meeting", rank=rank, world_size=3)
    mesh = init_device_mesh("cpu", (3,))
    shards = {name: distribute_tensor(one, mesh, [Shard(int(name[-1]))]) for name, one in state.items()}
    dcp.save(shards, checkpoint_id=folder / "stock")
    dcp.save(shards, storage_writer=Writer(repository, "ours"))
    dist.barrier()


def case_shards_of_several_ranks(repository: Repository, folder: Path) -> None:
    state = {f"by{axis}": torch.randn(2, 31, 17) for axis in range(3)}
    children = []
    for rank in range(3):
        if not (pid := os.fork()):
            try:
                _save_shards(rank, repository, folder, state)
            except BaseException:
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
        children.append(pid)
    assert [os.waitpid(pid, 0)[1] for pid in children] == [0, 0, 0]
    import_checkpoint(repository, "stock", folder / "stock")
    assert_reader_gives(repository, "stock", state)
    for window in (40, 1000, 1 << 20):
        with mock.patch.object(stored, "WINDOW", window):
            export_checkpoint(repository, "ours", folder / f"{window}.pt", to="torch")
        assert_same(torch.load(folder / f"{window}.pt"), state)
    export_checkpoint(repository, "ours", folder / "dcp", to="dcp")
    dcp.load(loaded := blank(state), checkpoint_id=folder / "dcp")
    assert_same(loaded, state)
    (folder / "stock/__1_0.distcp").unlink()
    assert "__1_0.distcp" in refusal("import-damaged", import_checkpoint, repository, "x", folder / "stock")


def tiny(kind: str, **more: Any) -> Any:
    import transformers

    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "vocab_size": 50}
    config = transformers.AutoConfig.for_model(kind, **sizes, **more)
    return transformers.AutoModelForCausalLM.from_config(config)


def assert_loads_as(path: Path, model: Any) -> None:
    loaded, report = type(model).from_pretrained(path, output_loading_info=True)
    assert not report["missing_keys"], report
    assert_same(loaded.state_dict(), model.state_dict())


def slow_case_from_pretrained(repository: Repository, folder: Path) -> None:
    from safetensors.torch import load_file

    experts = {"intermediate_size": 8, "num_key_value_heads": 2, "num_local_experts": 2}
    for name, model in {"gpt2": tiny("gpt2").bfloat16(), "mixtral": tiny("mixtral", **experts)}.items():
        model.save_pretrained(stock := folder / name, max_shard_size="4KB")
        wrapped = {f"module._orig_mod.{key}": one for key, one in model.state_dict().items()}
        state = {"model": wrapped, "optimizer": stepped(model).state_dict()}
        dcp.save(state, storage_writer=Writer(repository, name))
        export = (export_checkpoint, repository, name, out := folder / f"{name}-out")
        assert "config.json" in refusal("export-refused", *export, to="pretrained")
        export_checkpoint(*export[1:], to="pretrained", files=stock)
        assert_loads_as(out, model)

        model.save_pretrained(stock, max_shard_size="4KB")
        import_checkpoint(repository, "stock", stock)
        saved = {key: one for file in stock.glob("*.safetensors") for key, one in load_file(file).items()}
        assert_reader_gives(repository, "stock", {"model": saved})
        assert load_file(out / "model.safetensors").keys() == saved.keys()
        import_checkpoint(repository, "back", out)
        assert_reader_gives(repository, "back", {"model": saved})
        export_checkpoint(
            repository, "stock", again := folder / f"{name}-again", to="pretrained", check=False
        )
        assert_loads_as(again, model)
        assert (again / "config.json").read_bytes() == (stock / "config.json").read_bytes()


def _ask_in_this_process(tensors: dict[str, Any], config: bytes, _python: None) -> Any:
    dtypes = {(name, piece.shape): piece.dtype for name, piece in tensors.items()}
    return json.loads(json.dumps(saved_names.answer(config.decode(), dtypes)))


def case_names_of_save_pretrained(repository: Repository, folder: Path) -> None:
    from safetensors.torch import load_file

    experts = {"moe_intermediate_size": 8, "num_key_value_heads": 2, "num_experts": 3}
    model = tiny("qwen3_moe", tie_word_embeddings=True, num_experts_per_tok=2, **experts)
    model.save_pretrained(folder / "stock")
    saved = load_file(folder / "stock/model.safetensors")
    untied = {"lm_head.weight": model.lm_head.weight.detach() + 1}
    cases = {
        "in-memory": (model.state_dict(), saved),
        "saved": (saved, saved),
        "untied": (model.state_dict() | untied, saved | untied),
    }
    for name, (state, expected) in cases.items():
        dcp.save({"model": state}, storage_writer=Writer(repository, name))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(name_check, "_ask_transformers", _ask_in_this_process)
            done = export_checkpoint(repository, name, folder / name, to="pretrained", files=folder / "stock")
        assert done.tensors == len(expected)
        torch.testing.assert_close(load_file(folder / name / "model.safetensors"), expected, rtol=0, atol=0)


def slow_case_no_folder_of_random_weights(repository: Repository, folder: Path) -> None:
    model = tiny("llama", intermediate_size=8, num_key_value_heads=2)
    model.save_pretrained(stock := folder / "stock")
    (stock / "model.safetensors").unlink()
    torch.save(model.state_dict(), stock / "pytorch_model.bin")
    # The flat state's names begin with `model.`, except that of the head.
    for name, source in {"flat": stock / "pytorch_model.bin", "folder": stock}.items():
        import_checkpoint(repository, name, source)
        export_checkpoint(repository, name, folder / name, to="pretrained", files=stock, check=False)
        assert_loads_as(folder / name, model)
    state = {"state_dict": {f"net.{key}": one for key, one in model.state_dict().items()}}
    dcp.save(state, storage_writer=Writer(repository, "run"))
    export = (export_checkpoint, repository, "run", folder / "out")
    text = refusal("export-refused", *export, to="pretrained", files=stock)
    assert "would fill" in text and "would have ['net." in text, text
    export_checkpoint(
        *export[1:], to="pretrained", files=stock, prefix="state_dict.net", python=sys.executable
    )
    assert_loads_as(folder / "out", model)


def survey_case_peft(repository: Repository, folder: Path) -> None:
    # transformers imports torchvision wherever it finds it, and the survey's is built for torch with CUDA.
    sys.modules["torchvision"] = None
    import peft

    config = peft.LoraConfig(target_modules=["c_attn"], init_lora_weights=False, modules_to_save=["ln_f"])
    model = peft.get_peft_model(tiny("gpt2"), config)
    for name, safe in {"safe": True, "bin": False}.items():
        model.save_pretrained(folder / name, safe_serialization=safe)
        import_checkpoint(repository, name, folder / name)
        export_checkpoint(repository, name, folder / f"{name}-out", to="pretrained")
        loaded = peft.PeftModel.from_pretrained(tiny("gpt2"), folder / f"{name}-out")
        assert_same(peft.get_peft_model_state_dict(loaded), peft.get_peft_model_state_dict(model))
    dcp.save({"model": model.state_dict()}, storage_writer=Writer(repository, "whole"))
    export = (export_checkpoint, repository, "whole", folder / "out")
    assert "base_layer" in refusal("export-refused", *export, to="pretrained", files=folder / "safe")


def slow_case_trainer_and_accelerate(repository: Repository, folder: Path) -> None:
    import accelerate
    import transformers

    from cw_snapshot.torch.accelerate import RepositoryCheckpointer
    from cw_snapshot.torch.transformers import TrainerCheckpoints

    model = tiny("gpt2")
    rows = [{"input_ids": torch.arange(8), "labels": torch.arange(8)}] * 8
    arguments = transformers.TrainingArguments(
        str(folder / "output"), max_steps=2, save_steps=2, use_cpu=True
    )
    trainer = transformers.Trainer(model, arguments, train_dataset=rows)
    TrainerCheckpoints(trainer, repository, "trainer")
    trainer.train()
    accelerator = accelerate.Accelerator(cpu=True)
    accelerator.prepare(model)
    checkpoints = RepositoryCheckpointer(accelerator, repository, "accelerate")
    checkpoints.save_state("one")
    checkpoints.wait()
    for name in ("trainer", "accelerate"):
        export_checkpoint(repository, name, folder / name, to="pretrained", check=False)
        assert_loads_as(folder / name, model)
        export_checkpoint(repository, name, folder / f"{name}.pt", to="torch")
        assert_same(torch.load(folder / f"{name}.pt", weights_only=False)["model"], model.state_dict())
    found = torch.load(folder / "trainer.pt", weights_only=False)["optimizer"]
    assert_same(found, trainer.optimizer.state_dict())

    # Both adapters resume from a file that has gone out and come back in.
    for name in ("trainer", "accelerate"):
        import_checkpoint(repository, f"{name}-back", folder / f"{name}.pt", label="checkpoint-2")
    other = tiny("gpt2")
    torch.nn.init.zeros_(other.lm_head.weight)
    accelerator = accelerate.Accelerator(cpu=True)
    accelerator.prepare(other)
    assert RepositoryCheckpointer(accelerator, repository, "accelerate-back").load_state()
    assert_same(other.state_dict(), model.state_dict())
    resumed = []
    for name in ("trainer", "trainer-back"):
        arguments = transformers.TrainingArguments(str(folder / f"{name}-2"), max_steps=4, use_cpu=True)
        trainer = transformers.Trainer(tiny("gpt2"), arguments, train_dataset=rows)
        TrainerCheckpoints(trainer, repository, name)
        trainer.train(resume_from_checkpoint=f"{name}:checkpoint-2")
        resumed.append(trainer.model.state_dict())
    assert_same(*resumed)
    assert not torch.equal(resumed[0]["lm_head.weight"], model.lm_head.weight)


def slow_case_lightning(repository: Repository, folder: Path) -> None:
    import lightning
    from lightning.pytorch.demos.boring_classes import BoringModel

    from cw_snapshot.torch.lightning import RepositoryCheckpointIO

    def fit(steps: int, name: str | None = None, **options: Any) -> Any:
        plugins = [RepositoryCheckpointIO(repository, name)] if name else []
        quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
        trainer = lightning.Trainer(max_steps=steps, plugins=plugins, default_root_dir=folder, **quiet)
        torch.manual_seed(0)
        trainer.fit(BoringModel(), **options)
        return trainer

    fit(2).save_checkpoint(folder / "stock.ckpt")
    fit(2, "run").save_checkpoint(folder / "pointer.ckpt")
    export_checkpoint(repository, "run", folder / "out.ckpt", to="torch")
    stock = torch.load(folder / "stock.ckpt")
    assert_same(torch.load(folder / "out.ckpt"), stock)
    BoringModel.load_from_checkpoint(folder / "out.ckpt")
    done = import_checkpoint(repository, "back", folder / "stock.ckpt")
    assert_same(RepositoryCheckpointIO(repository, "back").load_checkpoint(done.id), stock)
    assert fit(3, "back", ckpt_path=done.id).global_step == 3


def _peak_mib(folder: Path, *words: object) -> int:
    """Run the command, and return its peak resident memory.

    A small process starts the command, because a child's peak begins at the size of its parent.
    """
    measure = (
        "import resource, subprocess, sys; subprocess.run(sys.argv[1:], check=True, stdout=sys.stderr); "
        "print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss >> 10)"
    )
    command = [
        sys.executable,
        "-m",
        "cw_snapshot.cli",
        *map(str, words),
        "--state-dir",
        str(folder / "state"),
    ]
    return int(subprocess.check_output([sys.executable, "-c", measure, *command]))


def _peaks(folder: Path, elements: int) -> dict[str, int]:
    """Take one large tensor from torch's own file through each form, and load each with its stock tool."""
    from safetensors.torch import load_file

    def run(*words: object) -> int:
        return _peak_mib(folder, "checkpoint", *words, "--repo", folder / "repository")

    def renew() -> None:  # or the import would find all its chunks stored
        shutil.rmtree(folder / "repository", ignore_errors=True)
        (folder / "repository").mkdir(parents=True)
        Repository.init(open_backend(folder / "repository"))

    def load_dcp(path: Path) -> Any:
        dcp.load(
            loaded := {"model": {key: torch.empty_like(one) for key, one in model.items()}},
            checkpoint_id=path,
        )
        return loaded["model"]

    loaders = {
        "dcp": load_dcp,
        "pretrained": lambda path: load_file(path / "model.safetensors"),
        "torch": lambda path: torch.load(path, mmap=True)["model"],
    }
    model = {"large": torch.randint(1 << 62, (2, elements // 2)), "behind": torch.arange(5)}
    renew()
    torch.save({"model": model, "pretrained_files": (("config.json", b"{}"),)}, folder / "stock.pt")
    peaks = {"import of torch's own file": run("import", folder / "stock.pt", "run")}
    (folder / "stock.pt").unlink()
    for form, load in loaders.items():
        unchecked = ["--no-check"] if form == "pretrained" else []
        peaks[f"export {form}"] = run("export", "run", path := folder / form, "--to", form, *unchecked)
        found = load(path)
        assert all(torch.equal(found[key], one) for key, one in model.items()), form
        del found
        renew()
        peaks[f"import {form}"] = run("import", path, "run")
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    loaded = {key: torch.empty_like(one) for key, one in model.items()}
    dcp.load({"model": loaded}, storage_reader=Reader(folder / "repository", "run"))
    assert all(torch.equal(loaded[key], one) for key, one in model.items())
    shutil.rmtree(folder)
    return peaks


def large_case_ten_times_the_size(_: Repository, folder: Path) -> None:
    """A tensor of 420 MiB fills all buffers. One of 4200 MiB also needs zip64."""
    small = _peaks(folder / "small", 420 << 17)
    large = _peaks(folder / "large", 4200 << 17)
    print(table := {step: (small[step], large[step]) for step in small})
    # How many buffers are in use at once varies, and a longer run meets the worst case more often.
    assert all(after <= before + 96 for before, after in table.values()), table


def _main() -> None:
    """Run the cases that are named, and print for each its traceback or null."""
    os.environ.update(HF_HUB_OFFLINE="1", USE_HUB_KERNELS="NO")  # as for the program that asks transformers
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    results: dict[str, str | None] = {}
    for name in sys.argv[2:]:
        folder = Path(sys.argv[1], name)
        (folder / "repository").mkdir(parents=True)
        try:
            with redirect_stdout(sys.stderr):
                globals()[name](Repository.init(open_backend(folder / "repository")), folder)
        except (Exception, pytest.fail.Exception, dcp.CheckpointException):
            results[name] = traceback.format_exc()
        else:
            results[name] = None
            shutil.rmtree(folder)
    print(json.dumps(results))


if __name__ == "__main__":
    _main()
