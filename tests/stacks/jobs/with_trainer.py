"""A Hugging Face Trainer that logs to wandb. Start it with torchrun."""

import task
from transformers import Trainer, TrainerCallback, TrainingArguments


class Report(TrainerCallback):
    def on_log(self, _arguments, state, control, logs, model, **_):
        if "loss" in logs:
            control.should_training_stop = task.report(args, state.global_step, logs["loss"], model)


args = task.parse_arguments()
settings = TrainingArguments(report_to="wandb", logging_steps=1)
Trainer(task.make_model(), settings, train_dataset=task.make_data(), callbacks=[Report()]).train()
