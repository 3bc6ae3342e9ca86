import transformers
from base import *


def llama(kind="Llama", **more):
    config = getattr(transformers, kind + "Config")(
        vocab_size=128,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_key_value_heads=2,
        max_position_embeddings=64,
        **more,
    )
    return transformers.AutoModelForCausalLM.from_config(config)


def rows(n):
    return [{"input_ids": ids, "labels": ids} for ids in tokens(n)[0]]


def tokenizer():
    import tokenizers

    inner = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"w{n}": n for n in range(128)}, "w0"))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=inner, pad_token="w0", eos_token="w1")


def texts(n):
    return [" ".join(f"w{i}" for i in ids) for ids in tokens(n, 16)[0].tolist()]


class Say(transformers.TrainerCallback):
    def on_log(self, args, state, control, logs, **_):
        say(
            "step" if "loss" in logs else "log",
            state.global_step,
            **{k: v for k, v in logs.items() if not any(w in k for w in ("runtime", "second", "time"))},
        )


OPTIONS = dict(
    output_dir=str(out / "run"),
    max_steps=STEPS,
    per_device_train_batch_size=4,
    learning_rate=1e-3,
    warmup_steps=3,
    logging_steps=1,
    use_cpu=True,
    ddp_backend="gloo",
    report_to=[],
    save_strategy="no",
    bf16=False,
    disable_tqdm=True,
)
