"""The Trainer with a Mixtral and its router loss."""

# imports: transformers.trainer transformers.models.mixtral.modeling_mixtral
from hf_common import *


def main():
    model = llama("Mixtral", num_local_experts=4, output_router_logits=True)
    transformers.Trainer(
        model, transformers.TrainingArguments(**OPTIONS), train_dataset=rows(200), callbacks=[Say()]
    ).train()
    final(model=model)


main()
