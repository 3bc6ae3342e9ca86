"""The cases of survey/test_other_libraries.py. See checkpoint_cases.py."""

import json
import sys
from functools import partial

import checkpoint_cases
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from accelerate_cases import (
    LanguageLoop,
    Loop,
    Net,
    Samples,
    Stream,
    Tokens,
    check_other_ranks,
    check_resumes,
    fresh,
)
from checkpoint_cases import NAME, REPOSITORY, assert_same, labels, load, on_ranks, refused, save, save_now
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard

from cw_snapshot.torch import Reader, Writer
from cw_snapshot.torch._adapters import load_flat, put_together, take_apart
from cw_snapshot.torch.accelerate import RepositoryCheckpointer


class Training:
    def __init__(self, optimizer, seed, rows=192, **sharding):
        torch.manual_seed(seed)
        self.model = nn.Sequential(nn.Linear(128, rows), nn.Tanh())
        if dist.is_initialized():
            fully_shard(self.model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)), **sharding)
        self.optimizer = optimizer(self.model.parameters(), lr=torch.tensor(0.01))

    def steps(self, first, count=3):
        losses = []
        for step in range(first, first + count):
            inputs = torch.randn(8, 128, generator=torch.Generator().manual_seed(step))
            loss = (self.model(inputs) - 0.5).square().mean()
            loss.backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            losses.append(loss.item())
        return losses

    def state_dict(self):
        return dict(zip(("model", "optimizer"), get_state_dict(self.model, self.optimizer), strict=True))

    def load_state_dict(self, state):
        model, optimizer = state["model"], state["optimizer"]
        set_state_dict(self.model, self.optimizer, model_state_dict=model, optim_state_dict=optimizer)

    def moments(self):
        """Return the weight's whole state, as numbers."""
        state = self.optimizer.state[self.model[0].weight]
        shards = [state[name].to_local().dequantize() for name in ("exp_avg", "exp_avg_sq")]
        dist.all_gather_object(found := [None] * dist.get_world_size(), torch.stack(shards))
        return torch.cat(found, dim=1)


def torchao_optimizers():
    from torchao import optim

    return optim.AdamW8bit, optim.AdamW4bit, optim.AdamWFp8


def resumes(optimizer):
    for way in (save, save_now):
        training = Training(optimizer, 0)
        training.steps(0)
        way({"training": training})
        losses = training.steps(3)
        resumed = load({"training": Training(optimizer, 1)})["training"]
        assert resumed.steps(3) == losses, optimizer

    # As the adapters do: into an optimizer that has no state yet.
    state = {"model": training.model.state_dict(), "optimizer": training.optimizer.state_dict()}
    outline, places, tensors = take_apart(state)
    save(tensors)
    reader = Reader(REPOSITORY, NAME)
    stored = reader.read_metadata()
    state = put_together(outline, places, load_flat(reader, stored, {}, None))
    resumed = Training(optimizer, 1)
    resumed.model.load_state_dict(state["model"])
    resumed.optimizer.load_state_dict(state["optimizer"])
    assert resumed.steps(6) == training.steps(6), optimizer
    sizes = [one for one in stored.state_dict_metadata.values() if isinstance(one, dcp.TensorStorageMetadata)]
    assert sum(one.properties.dtype.itemsize == 1 for one in sizes) == 2, "the state is not quantized"


def slow_case_torchaos_optimizers_resume():
    for optimizer in torchao_optimizers():
        resumes(optimizer)
    for other in (partial(optimizer, block_size=128), torchao_optimizers()[0]):
        save({"training": Training(optimizer, 0)})
        with refused("tensor-mismatch", "exp_avg"):
            load({"training": Training(other, 0)})


def slow_case_the_8_bit_adam_of_bitsandbytes_resumes():
    from bitsandbytes.optim import AdamW8bit

    resumes(lambda parameters, lr: AdamW8bit(parameters, lr.item()))


def slow_case_torchaos_state_is_resharded_or_refused():
    def first(optimizer, way, rank):
        training = Training(optimizer, 0)
        training.steps(0)
        way({"training": training})
        Writer(REPOSITORY, NAME).wait()  # the save uses the training's process group
        torch.save(training.moments(), f"moments-{rank}")
        losses = training.steps(3)
        assert load({"training": Training(optimizer, 1)})["training"].steps(3) == losses

    def other(optimizer, _):
        resumed = load({"training": Training(optimizer, 1)})["training"]
        assert_same(resumed.moments(), torch.load("moments-0"))

    for optimizer, way in zip(torchao_optimizers(), (save_now, save, save), strict=True):
        on_ranks(2, partial(first, optimizer, way))
        for ranks in (1, 3):
            on_ranks(ranks, partial(other, optimizer))

    def odd_rows(_):  # 39 rows of 128 elements don't end with a block
        with refused("tensor-mismatch", "exp_avg"):
            load({"training": Training(optimizer, 1)})

    def unsupported(_):
        with refused("unsupported-shards", "some ranks only"):
            save_now({"training": Training(partial(optimizer, block_size=128), 0, rows=63)})
        with refused("unsupported-shards", "end with a block"):
            save_now({"training": Training(optimizer, 0, rows=127)})
        with refused("unsupported-shards", "another dimension"):
            columns = Training(optimizer, 0, shard_placement_fn=lambda one: Shard(one.ndim - 1))
            save_now({"training": columns})

    on_ranks(5, odd_rows)
    on_ranks(2, unsupported)
    assert len(labels()) == 3


def slow_case_accelerate_resumes_quantized_state_with_fsdp2():
    check_other_ranks([3], model=partial(Net, 3072), optimizer=torchao_optimizers()[0])


class Counting(Stream):
    """Continues from its state, and in the next epoch with other samples."""

    at = 0

    def __iter__(self):
        while True:
            self.at += 1
            yield Samples()[self.at]
            if self.at % 22 == 0:
                return

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


def slow_case_accelerate_resumes_stateful_loaders():
    seedable = {"use_seedable_sampler": True}
    for at, options in enumerate(
        (
            seedable,
            seedable | {"ranks": 2},
            seedable | {"loader": {"num_workers": 2}, "data": partial(Samples, noise=0), "reorders": True},
            {"data": Counting},
        )
    ):
        fresh(str(at))
        check_resumes((1, 3, 6, 7, 9), use_stateful_dataloader=True, **options)
    with refused("usage", "use_seedable_sampler"):
        Loop(use_stateful_dataloader=True).run()
    loop = Loop(use_stateful_dataloader=True, loader={"num_workers": 1}, **seedable)
    with refused("usage", "first epoch"):
        RepositoryCheckpointer(loop.accelerator, REPOSITORY, NAME).save_state()


def slow_case_accelerate_saves_only_what_lora_trains():
    import peft
    from transformers import GPT2Config, GPT2LMHeadModel

    def model():
        with torch.random.fork_rng():
            torch.manual_seed(0)
            base = GPT2LMHeadModel(GPT2Config(vocab_size=31, n_positions=8, n_embd=12, n_layer=1, n_head=2))
        adapted = peft.get_peft_model(base, peft.LoraConfig(r=2, lora_dropout=0.1, fan_in_fan_out=True))
        base.transformer.ln_f.weight.requires_grad_()
        return adapted

    for ranks, options in ((1, {}), (2, {"fsdp": True, "accumulate": 1})):
        fresh(str(ranks))
        check_resumes((2, 5), ranks, kind=LanguageLoop, model=model, data=Tokens, **options)
        stored = Reader(REPOSITORY, NAME).read_metadata().state_dict_metadata
        adapter = {f"model.{name}" for name in peft.get_peft_model_state_dict(model())}
        assert {name for name in stored if name.startswith("model.")} == adapter
        files = dict(load({"pretrained_files": None})["pretrained_files"])
        assert json.loads(files["adapter_config.json"])["r"] == 2


if __name__ == "__main__":
    # transformers imports torchvision wherever it finds it, and the survey's is built for torch with CUDA.
    sys.modules["torchvision"] = None
    checkpoint_cases.main()
