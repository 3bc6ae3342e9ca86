"""Ignite's quick start: a supervised trainer, a running average, and an evaluator with metrics after each epoch."""

# imports: ignite.engine ignite.metrics
from base import *
from ignite.engine import Events, create_supervised_evaluator, create_supervised_trainer
from ignite.metrics import Accuracy, Loss, RunningAverage

raw = convnet()
model = DDP(raw)
criterion = nn.CrossEntropyLoss()
val = loader(images(64), 16)
trainer = create_supervised_trainer(model, torch.optim.RMSprop(raw.parameters(), 0.005), criterion)
evaluator = create_supervised_evaluator(model, {"accuracy": Accuracy(), "loss": Loss(criterion)})
RunningAverage(output_transform=lambda loss: loss).attach(trainer, "mean")
trainer.add_event_handler(
    Events.ITERATION_COMPLETED,
    lambda engine: say("step", engine.state.iteration, loss=engine.state.output, **engine.state.metrics),
)
trainer.add_event_handler(
    Events.EPOCH_COMPLETED, lambda engine: say("val", engine.state.epoch, **evaluator.run(val).metrics)
)
trainer.run(loader(images(96), 8), max_epochs=STEPS // 6)
final(model=raw)
