"""The shape of run_clm.py: the Trainer with a Llama, evaluation with an accuracy, checkpoints, gradient checkpointing."""

# imports: transformers.trainer transformers.models.llama.modeling_llama
from hf_common import *


def main():
    model = llama()
    options = transformers.TrainingArguments(
        **OPTIONS
        | dict(
            eval_strategy="steps",
            eval_steps=8,
            save_strategy="steps",
            save_steps=12,
            save_total_limit=1,
            gradient_accumulation_steps=2,
            gradient_checkpointing=True,
            disable_tqdm=False,
        )
    )
    transformers.Trainer(
        model,
        options,
        train_dataset=rows(200),
        eval_dataset=rows(32),
        callbacks=[Say()],
        preprocess_logits_for_metrics=lambda logits, _: logits.argmax(-1),
        compute_metrics=lambda p: {"accuracy": (p.predictions[:, :-1] == p.label_ids[:, 1:]).mean()},
        data_collator=lambda b: {k: torch.stack([r[k] for r in b]).repeat(1, 2) for k in b[0]},
    ).train()
    final(model=model)


main()
