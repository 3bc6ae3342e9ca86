"""What the trainings of 20 public batch scripts write between a snapshot and a node's death.

The lists are model-labelled, from reading the programs. docs/reference/training-files.md has the rule of the
draw and the commits. Sites' and runs' own folder names are shortened.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ScriptWrites:
    """Relative paths are below the working folder."""

    arguments: str = ""
    """Those of the training's arguments that are paths."""
    created: Sequence[str] = ()
    """Each has `{}` for a step's number. The file of an earlier step exists at the snapshot."""
    deletes_earlier: bool = False
    appended: Sequence[str] = ()
    rewritten: Sequence[str] = ()
    equal: Sequence[str] = ()
    """Written again with the same bytes."""
    equal_large: Sequence[str] = ()
    """The same, with several MiB."""
    prepared_again: Sequence[str] = ()
    """The same, with more bytes than a take hashes."""
    held_open: Sequence[str] = ()
    """Appended to through a descriptor that stays open."""
    slurm_output: Sequence[str] = ()
    left_on_node: Sequence[str] = ()
    """Made by the training on its node's disk."""
    objection: str = ""
    """The end of a path that starts the job from the top; empty if it resumes."""


def _below(folder: str, *names: str) -> list[str]:
    return [f"{folder}/{name}" for name in names]


def _trainer(output: str, *names: str) -> list[str]:
    always = ("trainer_state.json", "training_args.bin", "scheduler.pt", "rng_state_0.pth", "tokenizer.json")
    return _below(f"{output}/checkpoint-{{}}", *always, *names)


def _pushes_to_hub(output: str, log: str) -> ScriptWrites:
    """With `push_to_hub`, the Trainer also saves the model and tokenizer in the output folder."""
    return ScriptWrites(
        created=_trainer(output, _SHARD, *_DEEPSPEED),
        deletes_earlier=True,
        appended=_WANDB,
        rewritten=_below(output, _SHARD),
        equal=_below(output, "config.json", "model.safetensors.index.json", "tokenizer_config.json"),
        equal_large=_below(output, "tokenizer.json"),
        slurm_output=[f"{log}.out", f"{log}.err"],
    )


_EVENTS = "events.out.tfevents.1700000000.node1.77.0"
_WANDB = _below("wandb/run-20260101_120000-a1b2", "run-a1b2.wandb", "files/output.log", "logs/debug.log")
_SHARD = "model-00001-of-00004.safetensors"
_DEEPSPEED = ("latest", "zero_to_fp32.py", "global_step{}/bf16_zero_pp_rank_0_mp_rank_00_optim_states.pt")
_SLURM = ["slurm-7.out"]

SCRIPTS = {
    "c3se/alvis-intro": ScriptWrites(slurm_output=_SLURM),
    "huggingface/accelerate": ScriptWrites(
        "--output_dir /accelerate/examples/output", slurm_output=["O-multinode.7", "E-multinode.7"]
    ),
    "CSCfi/pytorch-ddp-examples": ScriptWrites(
        appended=["/scratch/mlruns/0/a1b2/metrics/loss"], slurm_output=_SLURM
    ),
    "huggingface/alignment-handbook": _pushes_to_hub("data/zephyr-7b-sft-full", "logs/handbook_sft-7"),
    "CSCfi/llm-fine-tuning-examples": ScriptWrites(
        "--output-path /scratch/hf-data",
        created=_trainer(
            "/scratch/hf-data/phi", "pytorch_model_fsdp_0/__0_0.distcp", "optimizer_0/.metadata"
        ),
        deletes_earlier=True,
        appended=[f"/scratch/hf-data/phi/runs/Jan01_node1/{_EVENTS}", "mlruns/0/a1b2/metrics/loss"],
        slurm_output=_SLURM,
    ),
    "NVIDIA/dgxc-benchmarking": ScriptWrites(
        "logger.log_dir=/run1/logs checkpointing.checkpoint_dir=/run1/ckpts",
        created=["/run1/logs/exp_001/train_data_step{}.jsonl"],
        appended=[f"/run1/logs/exp_001/tensorboard/{_EVENTS}"],
        held_open=["/run1/run.log", "/run1/7-logs/ray-driver.log"],
        slurm_output=["/run1/7-logs/ray-head.log"],
        objection=".jsonl",
    ),
    "huggingface/nanoVLM": ScriptWrites(
        created=[
            *_below("checkpoints/run1/step_{}", "config.json", "model.safetensors"),
            # These two are written by a job that the training submits.
            "eval_results/run1/step_{}.json",
            "logs/lmms_eval/{}.out",
        ],
        appended=_WANDB,
        slurm_output=["logs/train_nanoVLM/7.out", "logs/train_nanoVLM/7.err"],
        objection=".json",
    ),
    "bigcode-project/Megatron-LM": ScriptWrites(
        "--save /run1 --structured-logs-dir /run1/logs --tensorboard-dir /run1/tensorboard",
        created=_below("/run1/iter_000{}/mp_rank_00", "model_optim_rng.pt", "distrib_optim.pt"),
        appended=[*_WANDB, f"/run1/tensorboard/{_EVENTS}"],
        rewritten=["/run1/latest_checkpointed_iteration.txt", "main_log.txt"],
        held_open=["/run1/logs/logs_rank_0.txt"],
        slurm_output=["/logs/7b-starcoder-7.out"],
    ),
    "axolotl-ai-cloud/axolotl": ScriptWrites(
        "train.yaml",
        created=_trainer(
            "outputs/lora-out", "adapter_model.safetensors", "optimizer.pt", "tokens_state.json"
        ),
        prepared_again=["last_run_prepared/a1b2/data-00000-of-00001.arrow"],
        held_open=["outputs/lora-out/debug.log"],
        slurm_output=_SLURM,
        objection=".arrow",
    ),
    "huggingface/smollm": ScriptWrites(
        "--output_dir checkpoints/run1",
        created=_trainer("checkpoints/run1", "model.safetensors", *_DEEPSPEED),
        deletes_earlier=True,
        appended=_WANDB,
        slurm_output=_SLURM,
    ),
    "NVIDIA/JAX-Toolbox": ScriptWrites(
        "base_output_directory=local_train",
        appended=[f"local_train/demo/tensorboard/demo/{_EVENTS}"],
        slurm_output=["workspace/outputs/demo/output-7-0-0.txt"],
    ),
    "foundation-model-stack/fms-fsdp": ScriptWrites(
        "--ckpt_load_path=/lustre/ckpt --ckpt_save_path=/lustre/ckpt",
        created=_below(
            "/lustre/ckpt/checkpoints/step_{}_ckp",
            *("__0_0.distcp", ".metadata", "metadata.pth", "loader_state_0.pth"),
        ),
        slurm_output=_SLURM,
    ),
    "NVIDIA-NeMo/Megatron-Bridge": ScriptWrites(
        "checkpoint.save=/workspace/results/run1",
        appended=[f"nemo_experiments/default/tb_logs/{_EVENTS}"],
        slurm_output=["/jobs/gemma4_vl_peft_7.out", "/jobs/gemma4_vl_peft_7.err"],
    ),
    "LAION-AI/CLAP": ScriptWrites(
        "--logs /clap_logs",
        created=["/clap_logs/run1/checkpoints/epoch_{}.pt"],
        appended=[*_WANDB, "/clap_logs/run1/checkpoints/results.jsonl"],
        rewritten=_below("/clap_logs/run1/checkpoints", "epoch_latest.pt", "epoch_top_0.pt"),
        held_open=["/clap_logs/run1/out.log"],
        slurm_output=["/jobs/mclap_7.out"],
        objection="results.jsonl",
    ),
    "mila-iqia/mila-docs": ScriptWrites(
        slurm_output=_SLURM,
        left_on_node=["/local/slurm.7/data/cifar-10-batches-py/data_batch_1"],
        objection="data_batch_1",
    ),
    "meta-llama/llama-cookbook": ScriptWrites(
        rewritten=["PATH/to/save/PEFT/model/adapter_model.safetensors"],
        equal=_below("PATH/to/save/PEFT/model", "adapter_config.json", "README.md"),
        slurm_output=_SLURM,
    ),
    "bigscience-workshop/bigscience": ScriptWrites(
        "--save /run1/checkpoints/main --tensorboard-dir /run1/tensorboard",
        created=_below(
            "/run1/checkpoints/main/global_step{}",
            "layer_01-model_00-model_states.pt",
            "mp_rank_00_model_states.pt",
        ),
        appended=[f"/run1/tensorboard/{_EVENTS}", "/run1/logs/main/main_log.txt"],
        rewritten=["/run1/checkpoints/main/latest"],
        equal=["/run1/checkpoints/main/zero_to_fp32.py", "ds_config.7.json"],
        slurm_output=["/jobs/tr14.out"],
    ),
    "huggingface/open-r1": _pushes_to_hub("data/OpenR1-Distill-7B", "logs/open_r1-7"),
    "Lumi-supercomputer/LUMI-AI-Guide": ScriptWrites(slurm_output=["noprof-lmdb-7.out"]),
    "PrincetonUniversity/multi_gpu_training": ScriptWrites(slurm_output=["chess_finetune-7_0.out"]),
}
