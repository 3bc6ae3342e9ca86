"""Which Hugging Face Trainers can save into a repository. All others are refused before they train."""

from __future__ import annotations

import inspect
import os
from typing import Any

import transformers
from transformers import Trainer
from transformers.utils import is_sagemaker_mp_enabled

from cw_snapshot.tensors.errors import UnsupportedTrainerError
from cw_snapshot.torch._torch_versions import TESTED_RANGES, warn_if_untested

_METHODS = {
    "_save_checkpoint": ["model", "trial"],
    "save_model": ["output_dir", "_internal_call"],
    "_save": ["output_dir", "state_dict"],
    "_save_optimizer_and_scheduler": ["output_dir"],
    "_save_scaler": ["output_dir"],
    "_save_rng_state": ["output_dir"],
    "_load_from_checkpoint": ["resume_from_checkpoint", "model"],
    "_load_optimizer_and_scheduler": ["checkpoint"],
    "_load_scaler": ["checkpoint"],
    "_load_rng_state": ["checkpoint"],
    "_load_best_model": [],
    "_finalize_training": ["trial", "num_train_samples", "start_time"],
    "get_total_train_batch_size": ["args"],
}
"""The Trainer's methods that the adapter replaces or calls, with their parameters."""
_TRUE = ("1", "on", "yes", "true")
_UPLOADS = {
    "WandbCallback": ("WANDB_LOG_MODEL", ("checkpoint",)),
    "MLflowCallback": ("HF_MLFLOW_LOG_ARTIFACTS", _TRUE),
    "DagsHubCallback": ("HF_DAGSHUB_LOG_ARTIFACTS", _TRUE),
    "ClearMLCallback": ("CLEARML_LOG_MODEL", (*_TRUE, "")),
    "DVCLiveCallback": ("HF_DVCLIVE_LOG_MODEL", ("all",)),
}
"""The callbacks that can upload each checkpoint's folder, with the variable and values that turn it on."""


def refuse_unsupported(trainer: Any, *, defer: bool) -> None:
    if not isinstance(trainer, Trainer):
        raise UnsupportedTrainerError(
            what=f"it is a {type(trainer).__name__}", fix="pass an instance of transformers.Trainer."
        )
    for name, parameters in _METHODS.items():
        method = getattr(Trainer, name, None)
        if method is None or list(inspect.signature(method).parameters)[1:] != parameters:
            raise UnsupportedTrainerError(
                what=f"transformers {transformers.__version__} has no "
                f"Trainer.{name}({', '.join(parameters)})",
                fix=f"install transformers {' to '.join(TESTED_RANGES['transformers'])}.",
            )
    if trainer.is_world_process_zero():
        warn_if_untested("transformers")
    # This method is wrapped whatever its parameters are. Without it, a save would miss the callbacks' files.
    if getattr(Trainer, "_maybe_log_save_evaluate", None) is None:
        raise UnsupportedTrainerError(
            what=f"transformers {transformers.__version__} has no Trainer._maybe_log_save_evaluate",
            fix="install an older transformers.",
        )

    parallelism = _other_parallelism(trainer)
    if parallelism:
        raise UnsupportedTrainerError(
            what=f"it uses {parallelism}", fix="use one device, DDP, or the Trainer's FSDP2."
        )
    _refuse_uploads(trainer)
    args = trainer.args
    if getattr(args, "enable_jit_checkpoint", False) and args.world_size > 1:
        raise UnsupportedTrainerError(
            what="with enable_jit_checkpoint, its ranks may save at different steps",
            fix="leave that option out, and lower save_steps.",
        )
    if defer and _is_schedule_free(trainer):
        raise UnsupportedTrainerError(
            what="a schedule-free optimizer changes the parameters between steps", fix="leave out defer=True."
        )


def _is_schedule_free(trainer: Any) -> bool:
    """Return whether the optimizer has `train` and `eval`, which overwrite the parameters."""
    optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
    return "schedule_free" in str(trainer.args.optim).lower() or hasattr(optimizer, "eval")


def _other_parallelism(trainer: Any) -> str | None:
    accelerator = trainer.accelerator
    if trainer.is_deepspeed_enabled:
        return "DeepSpeed"
    if trainer.is_fsdp_xla_enabled or trainer.args.device.type == "xla":
        return "XLA"
    if is_sagemaker_mp_enabled():
        return "SageMaker's model parallelism"
    if accelerator.distributed_type == "MEGATRON_LM":
        return "Megatron-LM"
    if trainer.is_fsdp_enabled and accelerator.state.fsdp_plugin.fsdp_version != 2:
        return "FSDP1"
    # The Trainer itself refuses to save such a model's optimizer.
    if getattr(trainer.model, "is_distributed_loading_by_transformers", False):
        return "a model that from_pretrained has sharded"
    if getattr(accelerator.parallelism_config, "tp_size", 1) > 1:
        return "tensor parallelism"
    return None


def _refuse_uploads(trainer: Any) -> None:
    """Refuse what would copy a checkpoint's folder elsewhere: the folder has no tensors."""
    if trainer.args.push_to_hub and trainer.args.hub_strategy != "end":
        raise UnsupportedTrainerError(
            what="it pushes each checkpoint's folder to the hub, and that folder has no tensors",
            fix='set hub_strategy="end", or leave out push_to_hub.',
        )
    for callback in trainer.callback_handler.callbacks:
        variable, values = _UPLOADS.get(type(callback).__name__, ("", ()))
        if variable and os.getenv(variable, "").lower() in values:
            raise UnsupportedTrainerError(
                what=f"its {type(callback).__name__} uploads each checkpoint's folder, which has no tensors",
                fix=f"set {variable}=false.",
            )
