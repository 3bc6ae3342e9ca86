"""The cases of test_checkpoints.py for what an engine finds in a replica's folder."""

import json
from pathlib import Path

import safetensors.torch
import torch
from checkpoint_cases import REPOSITORY, refused
from weights_cases import assert_same_tensors, command

from cw_snapshot.torch import Follower, Publisher

SMALL = {
    "vocab_size": 64,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 1,
    "num_attention_heads": 4,
    "num_key_value_heads": 4,
}


def in_folder(folder, name="model.safetensors"):
    return safetensors.torch.load_file(f"{folder}/{name}")


def case_the_folder_has_what_save_pretrained_writes_and_apply_the_names_in_memory():
    import transformers

    for name, config in {
        "mixtral": transformers.MixtralConfig(**SMALL),
        "qwen": transformers.Qwen3MoeConfig(**SMALL, moe_intermediate_size=16, num_experts=12),
        "neox": transformers.GPTNeoXConfig(**SMALL),
    }.items():
        model = transformers.AutoModelForCausalLM.from_config(config)
        model.save_pretrained(name)
        assert in_folder(name).keys() != model.state_dict().keys()
        with Publisher(REPOSITORY, name, files=name) as publisher:
            for version in range(3):  # a keyframe, a patch to a copy, and a patch to the spare
                for parameter in model.parameters():
                    parameter.data.view(-1)[version::97] += 1
                publisher.publish(model.state_dict(), version=version).result()
                command("weights", "follow", name, f"{name}.served", "--once")
                model.save_pretrained("expected")
                assert_same_tensors(in_folder(f"{name}.served"), in_folder("expected"))
        update = Follower(REPOSITORY, name, folder=f"{name}.served").stage()
        assert_same_tensors(update.state_dict(), model.state_dict())


def case_what_must_stay_in_float32_does():
    import transformers

    config = transformers.DeepseekV3Config(
        **SMALL, moe_intermediate_size=8, first_k_dense_replace=0, n_routed_experts=8
    )
    master = transformers.DeepseekV3ForCausalLM(config)
    master.save_pretrained("base")
    router = "model.layers.0.mlp.gate.e_score_correction_bias"

    def wide_names(state, **options):
        with Publisher(REPOSITORY, "weights", dtype=torch.bfloat16, **options) as publisher:
            publisher.publish(state, version=0)
        found = Follower(REPOSITORY, "weights").stage().state_dict()
        return {name for name, tensor in found.items() if tensor.dtype is torch.float32}

    assert wide_names(master.state_dict()) == {router}
    assert wide_names(master.state_dict(), keep_dtype="lm_head.*") == {router, "lm_head.weight"}
    assert wide_names({"large": torch.ones(9).bfloat16(), "chosen": torch.ones(2)}) == {"chosen"}
    assert wide_names(master.state_dict(), files="base") == {router, "model.layers.0.mlp.gate.weight"}


def case_an_adapter_gets_its_own_file_and_an_unmerged_model_is_refused():
    stem = "base_model.model.layers.0.q_proj"
    adapter = {f"{stem}.lora_{side}.default.weight": torch.randn(2, 2) for side in "AB"}
    whole = adapter | {f"{stem}.base_layer.weight": torch.ones(2, 2)}
    with Publisher(REPOSITORY, "adapter", files={"adapter_config.json": b"{}"}) as publisher:
        for version in range(2):
            publisher.publish(adapter, version=version).result()
            command("weights", "follow", "adapter", "served", "--once")
        with refused("unmerged-adapter", "base_layer"):
            publisher.publish(whole, version=2)
    expected = {name.replace(".default", ""): tensor for name, tensor in adapter.items()}
    assert_same_tensors(in_folder("served", "adapter_model.safetensors"), expected)
    with refused("unmerged-adapter"):
        Publisher(REPOSITORY, "whole", files={"config.json": b"{}"}).publish(whole, version=0)
    # For a replica that has the same adapter in its own model.
    Publisher(REPOSITORY, "whole").publish(whole, version=0).result()
    assert_same_tensors(Follower(REPOSITORY, "whole", folder="own").stage().state_dict(), whole)
    command("weights", "follow", "whole", "engine", "--once", status=3)


def case_other_frameworks_weights_are_no_small_files():
    Path("files").mkdir()
    Path("files/config.json").write_text(json.dumps({"model_type": "nobody knows it"}))
    for name in ("tf_model.h5", "flax_model.msgpack", "model.onnx"):
        with Path("files", name).open("wb") as file:
            file.truncate(200 << 20)
    Publisher(REPOSITORY, "weights", files="files").publish({"w": torch.ones(1)}, version=0).result()
    Follower(REPOSITORY, "weights", folder="served").stage()
    assert sorted(path.name for path in Path("served").glob("[!.]*")) == ["config.json", "model.safetensors"]
