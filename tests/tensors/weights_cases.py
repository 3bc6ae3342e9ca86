"""The cases of test_checkpoints.py for `Publisher` and `Follower`."""

import copy
import math
import shutil
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import numpy as np
import safetensors.torch
import torch
import torch.distributed as dist
from checkpoint_cases import REPOSITORY, Training, assert_same, held, load, on_ranks, refused, save_now
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Replicate, Shard, distribute_tensor

from cw_snapshot.cli import main
from cw_snapshot.tensors import publishing
from cw_snapshot.tensors.layout import DTYPES
from cw_snapshot.torch import Follower, Publisher, _staging

NAME = "model.weights"


def command(*words, status=0):
    with mock.patch.object(main, "arguments", lambda: [*words, "--repo", REPOSITORY, "--state-dir", "state"]):
        assert main.run() == status


def in_bfloat16(state):
    return {name: one.bfloat16() if one.is_floating_point() else one.clone() for name, one in state.items()}


def assert_same_tensors(found, expected):
    assert_same(dict(sorted(found.items())), dict(sorted(expected.items())))


def case_weights_of_every_dtype_arrive_bit_for_bit():
    def state(version):
        torch.manual_seed(0)
        tensors = {}
        for name, dtype in DTYPES.items():
            data = torch.randint(0, 2 if name == "bool" else 256, (6, 16 * dtype.width), dtype=torch.uint8)
            data[version] ^= 1
            tensors[name] = data.view(getattr(torch, name))
        matrix = torch.randn(5, 4) + version
        odd = {"transposed": matrix.T, "strided": matrix[:, ::2], "expanded": matrix[0].expand(3, 4)}
        return (
            tensors
            | odd
            | {"empty": torch.ones(0, 2), "scalar": torch.tensor(version), "a": matrix, "b": matrix}
        )

    def storable(tensors):
        return {name: one for name, one in tensors.items() if name not in DTYPES or DTYPES[name].safetensors}

    in_memory, in_folder = Follower(REPOSITORY, NAME), Follower(REPOSITORY, "few", folder="served")
    with Publisher(REPOSITORY, NAME) as everything, Publisher(REPOSITORY, "few") as few:
        for version in range(3):
            everything.publish(state(version), version=version).result()
            few.publish(storable(state(version)), version=version).result()
            found = in_memory.stage().state_dict()
            assert_same_tensors(found, state(version))
            assert found["a"] is found["b"]
            assert_same_tensors(in_folder.stage().state_dict(), storable(state(version)))
    loaded = safetensors.torch.load_file("served/model.safetensors")
    assert_same_tensors(loaded | {"b": loaded["a"]}, storable(state(2)))
    with refused("weights-folder", "safetensors has no"):
        Follower(REPOSITORY, NAME, folder="other").stage()


def case_a_replica_serves_the_version_that_it_names():
    training, served, follower = Training(), Training(1).model.bfloat16(), Follower(REPOSITORY, NAME)
    assert follower.newer() is None
    with Publisher(REPOSITORY, NAME, dtype=torch.bfloat16, defer=True) as publisher:
        for version in range(4):
            training.step()
            expected = in_bfloat16(training.model.state_dict())
            with held(_staging, "_copy_all"):
                visible = publisher.publish(training.model.state_dict(), version=version)
                training.backward()  # changes BatchNorm's buffers
                assert not visible.done()
            training.step()
            visible.result()
            before, update = copy.deepcopy(served.state_dict()), follower.newer()
            assert_same(served.state_dict(), before)
            assert follower.version == (version - 1 if version else None)
            update.apply(served)
            assert_same_tensors(served.state_dict(), expected)
            assert (follower.version, follower.id, follower.newer()) == (version, visible.result(), None)
    follower.stage(1)
    with refused("usage", "was overwritten"):
        update.apply(served)
    for wrong in (torch.nn.Linear(7, 13), served.state_dict() | {"2.bias": torch.zeros(2)}):
        with refused("tensor-mismatch"):
            follower.stage(0).apply(wrong)
    assert_same_tensors(served.state_dict(), expected)
    assert follower.version == 3


def case_sharded_trainers_publish_without_a_gather():
    def work(rank):
        training, served = Training(sharded=True), Training(1, sharded=True)
        mesh = init_device_mesh("cpu", (3,))
        publisher, follower = Publisher(REPOSITORY, NAME), Follower(REPOSITORY, NAME, folder="served")
        for version in range(3):
            training.step()
            more = {
                name: distribute_tensor(torch.arange(40.0).view(5, 8) * version, mesh, [placement])
                for name, placement in {"columns": Shard(1), "everywhere": Replicate()}.items()
            }
            state = training.model.state_dict() | more
            with mock.patch.object(type(more["columns"]), "redistribute", side_effect=AssertionError):
                id_ = publisher.publish(state, version=version).result()
            update = follower.stage(id_)
            assert_same_tensors(update.state_dict(), {name: one.full_tensor() for name, one in state.items()})
            update.apply(served.model.state_dict() | more)
            for name, one in served.model.state_dict().items():
                assert_same(one.to_local(), state[name].to_local())
        with mock.patch.object(_staging.Staging, "begin", side_effect=MemoryError) if rank else nullcontext():
            assert publisher.publish(state, version=3).exception()
        with refused("publish-failed", "MemoryError"):
            training.step()
        publisher.publish(state, version=rank)
        with refused("publish-failed", "the versions [0, 1, 2]"):
            publisher.close()
        with Publisher(REPOSITORY, "whole") as whole:
            whole.publish(training.model.state_dict(), version=0)
        Follower(REPOSITORY, "whole").stage().apply(served.model)
        assert_same(served.model[0].weight.full_tensor(), training.model[0].weight.full_tensor())
        if rank:
            with refused("usage", "rank 0 alone"):
                Publisher(REPOSITORY, "plain").publish({"w": torch.ones(1)}, version=0)
        # As the stages of a pipeline.
        with Publisher(REPOSITORY, "stages", group=dist.new_group(backend="gloo")) as stages:
            stages.publish({f"stage{rank}": torch.full((2,), rank)}, version=0)
        assert len(Follower(REPOSITORY, "stages").stage().state_dict()) == 3

    on_ranks(3, work)


def case_wrappers_and_other_integers_make_no_difference():
    def work(_):
        model = Training().model
        wrapped = torch.compile(torch.nn.parallel.DistributedDataParallel(model))
        Publisher(REPOSITORY, NAME).publish(wrapped.state_dict(), version=np.int64(7)).result()
        update = Follower(REPOSITORY, NAME).stage(torch.tensor(7))
        assert_same_tensors(update.state_dict(), model.state_dict())
        with torch.inference_mode():
            served = Training(1).model
        update.apply(torch.compile(served))
        assert_same(served.state_dict(), model.state_dict())

    on_ranks(1, work)


def case_a_failed_publish_raises_in_the_training_loop():
    training, publisher = Training(), Publisher(REPOSITORY, NAME)
    with mock.patch.object(publishing, "write_rank", side_effect=OSError("no luck")):
        assert isinstance(publisher.publish(training.model.state_dict(), version=1).exception(), OSError)
    with refused("publish-failed", "Version 1 of model.weights was not published"):
        training.step()
    training.step()
    publisher.publish(training.model.state_dict(), version=2).result()
    assert_same_tensors(Follower(REPOSITORY, NAME).stage().state_dict(), training.model.state_dict())


def case_mistakes_of_a_publisher_are_refused_at_once():
    save_now({"w": torch.ones(1)})
    with refused("wrong-kind"):
        Publisher(REPOSITORY, "model.checkpoints")
    for options in ({"dtype": "bfloat16"}, {"keep_last": 0}, {"files": "missing"}, {"files": {"../x": b""}}):
        with refused("usage"):
            Publisher(REPOSITORY, NAME, **options)
    with refused("usage", "path or URL"):
        Follower(None, NAME)
    good = {"w": torch.ones(1)}
    for state, version in ((good, "1"), (good, -1), ({}, 1), ({"model": good}, 1), (Training().model, 1)):
        with refused("usage"):
            Publisher(REPOSITORY, NAME).publish(state, version=version)
    with refused("no-entry"):
        Follower(REPOSITORY, NAME).stage()


def case_transformers_loads_the_folder_of_weights_and_of_a_checkpoint():
    from transformers import AutoModelForCausalLM, GPT2Config

    model = AutoModelForCausalLM.from_config(GPT2Config(n_layer=1, n_embd=16, n_head=2, vocab_size=99))
    model.save_pretrained("original")
    with Publisher(REPOSITORY, NAME, files="original") as publisher:
        publisher.publish(model.state_dict(), version=1).result()
        command("weights", "follow", NAME, "served", "--once")
        served, first = AutoModelForCausalLM.from_pretrained("served"), copy.deepcopy(model.state_dict())
        for version in range(2, 6):
            model.lm_head.weight.data += 1
            publisher.publish(model.state_dict(), version=version).result()
            update = Follower(REPOSITORY, NAME, folder="served").stage()
            assert_same(served.state_dict(), first)  # although transformers has mapped the file
    update.apply(served)
    assert_same(served.state_dict(), model.state_dict())
    save_now({"model": model.state_dict(), "optimizer": {"step": torch.ones(1)}})
    command("weights", "follow", "model.checkpoints", "exported", "--once", "--prefix", "model")
    model.config.save_pretrained("exported")
    exported = AutoModelForCausalLM.from_pretrained("exported")
    assert_same(exported.state_dict(), model.state_dict())


def case_the_values_of_a_golden_checkpoint():
    shutil.copytree(Path(__file__).parents[1] / "unit/storage/golden/tensors", REPOSITORY, dirs_exist_ok=True)
    expected = {
        "step": 100,
        "betas": (0.9, 0.95),
        "big": 1 << 70,
        "rate": math.inf,
        "seed": b"\0\1",
        "seen": {3},
    }
    assert_same(load({"values": dict.fromkeys(expected)})["values"], expected)


def slow_case_a_script_that_ends_without_close_still_publishes():
    script = (
        "import torch, cw_snapshot.torch as t; "
        f"t.Publisher({REPOSITORY!r}, {NAME!r}).publish({{'w': torch.ones(1 << 24)}}, version=7)"
    )
    subprocess.run([sys.executable, "-c", script], check=True)
    assert Follower(REPOSITORY, NAME).stage().version == 7
