"""PEFT's LoRA notebook for sequence classification, in a plain loop with a linear schedule."""

# imports: peft transformers.models.bert.modeling_bert transformers.optimization
import peft
import transformers
from base import *


def main():
    config = transformers.BertConfig(
        vocab_size=128, hidden_size=32, num_hidden_layers=2, num_attention_heads=2, intermediate_size=64
    )
    raw = peft.get_peft_model(
        transformers.BertForSequenceClassification(config),
        peft.LoraConfig(task_type="SEQ_CLS", r=8, lora_dropout=0.1),
    )
    model = DDP(raw)
    opt = torch.optim.AdamW(raw.parameters(), 3e-3)
    schedule = transformers.get_linear_schedule_with_warmup(opt, 2, STEPS)
    torch.manual_seed(1 + rank)
    for step in range(STEPS):
        ids = tokens()[0]
        loss = model(input_ids=ids, labels=ids[:, 0] % 2).loss
        loss.backward()
        opt.step()
        schedule.step()
        opt.zero_grad()
        say("step", step, loss=loss.item())
    final(model=raw)


main()
