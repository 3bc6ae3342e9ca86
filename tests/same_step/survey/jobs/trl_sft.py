"""TRL's SFTTrainer with LoRA, at its defaults."""

# imports: trl.trainer.sft_trainer peft datasets transformers.models.llama.modeling_llama
import datasets
import peft
import trl
from hf_common import *


def main():
    trainer = trl.SFTTrainer(
        llama(),
        trl.SFTConfig(**OPTIONS),
        train_dataset=datasets.Dataset.from_dict({"text": texts(200)}),
        processing_class=tokenizer(),
        peft_config=peft.LoraConfig(r=16, lora_dropout=0.05, task_type="CAUSAL_LM"),
        callbacks=[Say()],
    )
    trainer.train()
    final(model=trainer.model)


main()
