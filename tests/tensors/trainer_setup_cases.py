"""The cases of survey/test_trainer_setups.py: our resume is never worse than the Trainer's own in silence.

Each set-up trains undisturbed. Then it is killed and resumed, once with the Trainer's checkpoints, and once
with ours and an empty output_dir. See checkpoint_cases.py.
"""

# ruff: noqa: E402, S106

import os
import shutil
import signal
import sys
import traceback
from pathlib import Path

os.environ |= {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}  # read at the hub client's import
# transformers imports torchvision wherever it finds it, and the survey's is built for torch with CUDA.
sys.modules["torchvision"] = None
sys.modules["deepspeed"] = None  # accelerate would import it in each fork

import datasets
import hf_trainer_cases
import peft
import tokenizers
import torch
import transformers
import trl
from checkpoint_cases import NAME, REPOSITORY, bits
from hf_trainer_cases import ARGUMENTS, folder_of, logged
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments
from trl import DPOTrainer, GRPOTrainer, KTOTrainer, RewardTrainer, RLOOTrainer, SFTTrainer

from cw_snapshot.torch.transformers import TrainerCheckpoints

# An epoch has five steps, so the resume is in the middle of the second.
STEPS = ARGUMENTS | {"max_steps": 11, "save_steps": 7, "bf16": False}
KILLED_AT = 9
WORDS = 40
SIZES = {"vocab_size": WORDS, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1}
SIZES |= {"num_attention_heads": 2, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 1}
ROWS = torch.randint(3, WORDS, (20, 8), generator=torch.Generator().manual_seed(3))
TOKENS = [{"input_ids": row, "labels": row} for row in ROWS]
CLASSES = [{"input_ids": row, "labels": row[0] % 2} for row in ROWS]
TEXTS = [" ".join(f"t{token}" for token in row.tolist()) for row in ROWS]
PROMPTS = [{"prompt": text} for text in TEXTS]
PAIRS = [{"prompt": text, "chosen": " t3 t4", "rejected": " t5"} for text in TEXTS]
PROJECTIONS = {"target_modules": ["q_proj", "v_proj"]}
VIRTUAL = {"task_type": "CAUSAL_LM", "num_virtual_tokens": 3}


class At(TrainerCallback):
    """Calls `act` with the model at the end of a step."""

    def __init__(self, step, act):
        self.step = step
        self.act = act

    def on_step_end(self, args, state, control, model, **_):
        if state.global_step == self.step:
            self.act(model)


def start(make, *, ours=False, killed=False, resumed=False):
    """Train in a process of its own. Return the final weights or an error's text, and our warnings."""

    def train(warnings):
        def die(_):
            if ours:
                checkpoints.wait()
            torch.save(("killed", warnings), "result.pt")
            os.kill(os.getpid(), signal.SIGKILL)

        transformers.set_seed(0)
        trainer = make()
        trainer.remove_callback(transformers.PrinterCallback)
        checkpoints = TrainerCheckpoints(trainer, REPOSITORY, NAME) if ours else None
        if killed:
            trainer.add_callback(At(KILLED_AT, die))
        trainer.train(resume_from_checkpoint=resumed)
        return {name: bits(tensor) for name, tensor in trainer.model.state_dict().items()}

    if ours or not resumed:
        shutil.rmtree("out", ignore_errors=True)
    Path("result.pt").unlink(missing_ok=True)
    pid = os.fork()
    if not pid:
        with logged() as warnings:
            try:
                torch.save((train(warnings), warnings), "result.pt")
            except Exception:
                torch.save((traceback.format_exc(), warnings), "result.pt")
            finally:
                os._exit(0)
    os.waitpid(pid, 0)
    return torch.load("result.pt", weights_only=False)


def killed_and_resumed(make, *, ours):
    end, before = start(make, ours=ours, killed=True)
    assert end == "killed", end
    end, after = start(make, ours=ours, resumed=True)
    return end, before + after


def compare(make, *, stock_is_exact=True, as_stock=False, warning=None):
    """By default, both resumes must end with the undisturbed run's bits, and ours without a warning.

    :param as_stock: ours ends with the same wrong weights as the Trainer's own resume.
    :param warning: ours is not exact, and says this.
    """
    right, _ = start(make)
    assert isinstance(right, dict), right
    stock, _ = killed_and_resumed(make, ours=False)
    ours, warnings = killed_and_resumed(make, ours=True)
    errors = [end[-600:] for end in (stock, ours) if isinstance(end, str)]
    outcome = f"{(stock == right)=}, {(ours == right)=}, {(ours == stock)=}, {warnings=}, {errors=}"
    assert (stock == right) == stock_is_exact, outcome
    if warning:
        assert ours != right and warning in "".join(warnings), outcome
    else:
        assert ours == (stock if as_stock else right) and not warnings, outcome


def llama(kind=LlamaForCausalLM, **changes):
    return kind(LlamaConfig(**SIZES, attention_dropout=0.1, **changes))


def classifier(**changes):
    return llama(transformers.LlamaForSequenceClassification, **changes)


def tokenizer():
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"t{at}": at for at in range(WORDS)}, "t2"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=words,
        pad_token="t0",
        eos_token="t1",
        mask_token="t2",
    )


def plain(model=llama, data=TOKENS, callbacks=(), collator=None, **arguments):
    def make():
        args = TrainingArguments(**STEPS | arguments)
        return Trainer(model(), args, collator, data, TOKENS[:4], callbacks=[*callbacks])

    return make


def tuned(config, model=llama, **options):
    return plain(lambda: peft.get_peft_model(model(), config), **options)


def of_trl(kind, rows, model=llama, given=None, **arguments):
    def make():
        model().save_pretrained("base")  # TRL loads its reference from there
        config = getattr(trl, kind.__name__.replace("Trainer", "Config"))(**STEPS | arguments)
        data = datasets.Dataset.from_list(rows)
        return kind("base", args=config, train_dataset=data, processing_class=tokenizer(), **given or {})

    return make


def length_reward(completions, **_):
    return [float(len(text)) for text in completions]


def sampling(kind, **arguments):
    given = {"reward_funcs": length_reward}
    return of_trl(kind, PROMPTS, given=given, num_generations=2, max_completion_length=3, **arguments)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(TOKENS * 3)


class Average(TrainerCallback):
    def on_train_begin(self, args, state, control, model, **_):
        path = folder_of(args, state) / "head.pt"
        self.head = torch.load(path) if path.exists() else model.lm_head.weight.detach().clone()

    def on_step_end(self, args, state, control, model, **_):
        self.head = (self.head + model.lm_head.weight.detach()) / 2

    def on_save(self, args, state, control, **_):
        torch.save(self.head, folder_of(args, state) / "head.pt")

    def on_train_end(self, args, state, control, model, **_):
        model.lm_head.weight.data = self.head


class Allocate(TrainerCallback):
    def on_optimizer_step(self, args, state, control, model, **_):
        model.update_and_allocate(state.global_step)


def with_batch_norm():
    model = llama()
    model.model.norm = torch.nn.BatchNorm1d(8)
    return model


def with_two_adapters():
    model = peft.get_peft_model(llama(), peft.LoraConfig(init_lora_weights=False), "first")
    model.add_adapter("second", peft.LoraConfig(r=2))
    model.set_adapter("second")
    return model


def in_4_bits():
    llama().save_pretrained("base")
    config = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    return LlamaForCausalLM.from_pretrained("base", quantization_config=config, device_map="cpu")


def bert():
    return transformers.BertForMaskedLM(transformers.BertConfig(**SIZES))


def mixtral():
    config = transformers.MixtralConfig(**SIZES, num_key_value_heads=2, num_local_experts=3)
    return transformers.MixtralForCausalLM(config)


# --- the Trainer --------------------------------------------------------------------------------


def slow_case_accumulation_with_a_short_last_step():
    compare(plain(gradient_accumulation_steps=2))


def slow_case_saves_at_each_epochs_end():
    compare(plain(save_strategy="epoch", save_total_limit=1))


def slow_case_adafactor_with_restarts():
    compare(plain(optim="adafactor", lr_scheduler_type="cosine_with_restarts", warmup_steps=2))


def slow_case_schedule_free():
    compare(plain(optim="schedule_free_adamw", lr_scheduler_type="constant"))


def slow_case_rate_that_falls_on_a_plateau():
    compare(plain(lr_scheduler_type="reduce_lr_on_plateau", eval_strategy="steps", eval_steps=2))


def slow_case_best_model_at_the_end():
    compare(plain(eval_strategy="steps", eval_steps=7, load_best_model_at_end=True, greater_is_better=True))


def slow_case_bfloat16_with_activation_checkpointing():
    compare(plain(bf16=True, activation_checkpointing=True))


def slow_case_neftune_with_label_smoothing():
    compare(plain(neftune_noise_alpha=5.0, label_smoothing_factor=0.1))


def slow_case_loader_worker_with_drop_last():
    compare(plain(data=TOKENS[:19], dataloader_num_workers=1, dataloader_drop_last=True))


def slow_case_sequential_sampling():
    compare(plain(train_sampling_strategy="sequential"))


def slow_case_grouping_by_length():
    compare(
        plain(train_sampling_strategy="group_by_length"),
        stock_is_exact=False,
        warning="The data does not go on",
    )


def slow_case_stream():
    compare(plain(data=Stream()))


def slow_case_ignore_data_skip():
    compare(plain(ignore_data_skip=True), stock_is_exact=False, as_stock=True)


def slow_case_save_only_model():
    compare(plain(save_only_model=True), stock_is_exact=False, warning="has only the model")


def slow_case_masked_language_model():
    compare(
        plain(bert, collator=transformers.DataCollatorForLanguageModeling(tokenizer(), mlm_probability=0.5)),
        stock_is_exact=False,
        as_stock=True,
    )


def slow_case_mixture_of_experts():
    compare(plain(mixtral), stock_is_exact=False)


def slow_case_model_init():
    compare(
        lambda: Trainer(model_init=lambda: llama(), args=TrainingArguments(**STEPS), train_dataset=TOKENS)
    )


def slow_case_callback_with_averaged_weights():
    compare(plain(callbacks=[Average()]))


# --- peft ---------------------------------------------------------------------------------------


def slow_case_lora_with_biases_and_a_new_head():
    compare(
        tuned(
            peft.LoraConfig(task_type="SEQ_CLS", bias="all"), lambda: classifier(mlp_bias=True), data=CLASSES
        )
    )


def slow_case_lora_on_embeddings():
    compare(tuned(peft.LoraConfig(target_modules=["embed_tokens", "q_proj"], use_rslora=True)))


def slow_case_lora_with_trainable_tokens():
    compare(tuned(peft.LoraConfig(trainable_token_indices=[4, 5])))


def slow_case_lora_over_batch_norm():
    compare(tuned(peft.LoraConfig(), with_batch_norm), stock_is_exact=False)


def slow_case_lora_whose_base_is_changed():
    compare(
        tuned(peft.LoraConfig(), callbacks=[At(3, lambda model: model.lm_head.weight.data.mul_(2))]),
        stock_is_exact=False,
        warning="has changed frozen weights",
    )


def slow_case_two_adapters():
    compare(plain(with_two_adapters))


def slow_case_qlora():
    compare(tuned(peft.LoraConfig(), in_4_bits))


def slow_case_dora():
    compare(tuned(peft.LoraConfig(use_dora=True)))


def slow_case_pissa():
    compare(tuned(peft.LoraConfig(init_lora_weights="pissa")))


def slow_case_adalora_that_prunes():
    compare(
        tuned(peft.AdaLoraConfig(init_r=4, target_r=1, total_step=11, **PROJECTIONS), callbacks=[Allocate()]),
        stock_is_exact=False,
        warning="A restart could not resume",
    )


def slow_case_ia3():
    compare(tuned(peft.IA3Config()))


def slow_case_lokr():
    compare(tuned(peft.LoKrConfig(**PROJECTIONS)))


def slow_case_oft():
    compare(tuned(peft.OFTConfig(oft_block_size=4, **PROJECTIONS)))


def slow_case_vera():
    compare(tuned(peft.VeraConfig(r=4)))


def slow_case_shira():
    compare(tuned(peft.ShiraConfig(r=2)))


def slow_case_vblora_with_only_the_top_weights():
    compare(
        tuned(peft.VBLoRAConfig(vector_length=4, num_vectors=8, save_only_topk_weights=True)),
        stock_is_exact=False,
    )


def slow_case_layer_norm_tuning():
    compare(tuned(peft.LNTuningConfig()))


def slow_case_prompt_tuning():
    compare(tuned(peft.PromptTuningConfig(**VIRTUAL)))


def slow_case_p_tuning_with_dropout():
    compare(
        tuned(
            peft.PromptEncoderConfig(
                **VIRTUAL, encoder_reparameterization_type="LSTM", encoder_hidden_size=4, encoder_dropout=0.2
            )
        ),
        stock_is_exact=False,
    )


def slow_case_prefix_tuning_with_a_projection():
    compare(
        tuned(peft.PrefixTuningConfig(**VIRTUAL, prefix_projection=True, encoder_hidden_size=4)),
        stock_is_exact=False,
    )


# --- TRL ----------------------------------------------------------------------------------------


def slow_case_sft_with_packing():
    compare(
        of_trl(
            SFTTrainer,
            [{"text": text} for text in TEXTS],
            packing=True,
            packing_strategy="wrapped",
            max_length=10,
        )
    )


def slow_case_dpo_with_lora():
    compare(of_trl(DPOTrainer, PAIRS, given={"peft_config": peft.LoraConfig(task_type="CAUSAL_LM")}))


def slow_case_dpo_with_a_moving_reference():
    compare(
        of_trl(DPOTrainer, PAIRS, sync_ref_model=True, ref_model_sync_steps=2),
        stock_is_exact=False,
        as_stock=True,
    )


def slow_case_kto():
    compare(of_trl(KTOTrainer, PAIRS))


def slow_case_reward_model():
    compare(of_trl(RewardTrainer, PAIRS, lambda: classifier(num_labels=1)))


def slow_case_grpo():
    compare(sampling(GRPOTrainer))


def slow_case_grpo_that_reuses_its_completions():
    compare(sampling(GRPOTrainer, num_iterations=2), stock_is_exact=False, as_stock=True)


def slow_case_rloo():
    compare(sampling(RLOOTrainer))


if __name__ == "__main__":
    datasets.disable_progress_bars()
    torch.set_num_threads(1)
    peft.get_peft_model(llama(), peft.LoraConfig())  # its imports would cost each fork a second
    hf_trainer_cases.main()
