from base import *

os.environ.setdefault("TORCHELASTIC_RUN_ID", "none")
os.environ.setdefault("GROUP_RANK", str(rank))
import lightning
import torchmetrics


def fit(module, *loaders, **more):
    trainer = lightning.Trainer(
        **dict(
            accelerator="cpu",
            devices=1,
            num_nodes=world,
            strategy="ddp",
            max_steps=STEPS,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            default_root_dir=out,
        )
        | more
    )
    trainer.fit(module, *loaders)
    say("stopped after", trainer.global_step)
    final(model=module)
