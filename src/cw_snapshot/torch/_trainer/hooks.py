"""The two classes that an adapted Trainer gains: one before its own class, and one before `Trainer`.

The Trainer has no public way to replace its storage: a callback can only ask for a save, or hear of one. So
the methods that write and read tensors are replaced, and the Trainer's own code still decides all else. The
replacements come after any subclass, whose methods therefore still run, and reach them through `super()`.

The method resolution order is: `_BeforeSubclasses`, the user's classes, `_AfterSubclasses`, `Trainer`.
`_AfterSubclasses` has the replacements, and records in `_cw_*` attributes that they were reached.
`_BeforeSubclasses` checks those attributes, and so notices a subclass that does not call `super()`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from transformers import Trainer, TrainerCallback

from cw_snapshot.tensors.errors import UnsupportedTrainerError
from cw_snapshot.torch._trainer.state import StoredCheckpoint

_LOADS = {
    "_load_from_checkpoint": StoredCheckpoint.load_model,
    "_load_optimizer_and_scheduler": StoredCheckpoint.load_optimizer,
    "_load_scaler": StoredCheckpoint.load_scaler,
    "_load_rng_state": StoredCheckpoint.load_random,
}
_SAVES = ("_save", "_save_optimizer_and_scheduler", "_save_scaler", "_save_rng_state")


def adapt(trainer: Any, checkpoints: Any) -> None:
    """Make the Trainer call `checkpoints`, a `TrainerCheckpoints`."""
    if isinstance(trainer, _AfterSubclasses):
        raise UnsupportedTrainerError(
            what="it has a TrainerCheckpoints already", fix="make only one for each Trainer."
        )
    user_class = type(trainer)
    user_bases = [] if user_class is Trainer else [user_class]
    bases: tuple[type, ...] = (_BeforeSubclasses, *user_bases, _AfterSubclasses)
    trainer._cw_checkpoints = checkpoints
    # The name stays, since model cards and telemetry show it.
    trainer.__class__ = type(user_class.__name__, bases, {"__module__": user_class.__module__})


class TrainingBegins(TrainerCallback):  # type: ignore[misc]
    """Calls `begin` once the model is on its devices, and the Trainer knows its number of steps."""

    def __init__(self, begin: Callable[[], None]) -> None:
        self._begin = begin

    def on_train_begin(self, *_: object, **__: object) -> None:
        self._begin()


class _BeforeSubclasses(Trainer):  # type: ignore[misc]
    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        trial = args[0] if args else kwargs.get("trial")
        if trial is not None:
            raise UnsupportedTrainerError(
                what="the trials of a hyperparameter search would replace each other's checkpoints",
                fix="search with a Trainer that has no TrainerCheckpoints.",
            )
        with self._cw_checkpoints._training(resume_from_checkpoint) as folder:
            return super().train(folder, *args, **kwargs)

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        with self._cw_checkpoints._saving():
            self._cw_parameters = None
            super()._save_checkpoint(model, trial)
            versions_at_save: object = self._cw_parameters
            if versions_at_save is None:
                raise _bypassed("_save_checkpoint")
            # The tensors are copied only now, together with the subclass's files.
            if versions_at_save != _parameter_versions(self.model):
                raise UnsupportedTrainerError(
                    what="its _save_checkpoint changes the parameters after it has called the Trainer's",
                    fix="keep averaged weights in the model's state_dict, and don't swap them for a save.",
                )

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> Any:
        # This calls `on_save` after `_save_checkpoint`.
        with self._cw_checkpoints._running_callbacks():
            return super()._maybe_log_save_evaluate(*args, **kwargs)

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        # The Trainer goes on to remove folders, and to tell the callbacks that the training has ended.
        self._cw_checkpoints.wait()
        self._cw_checkpoints._ranks.barrier()
        return super()._finalize_training(*args, **kwargs)

    def _load_best_model(self) -> None:
        self._cw_best_loaded = False
        super()._load_best_model()
        if not self._cw_best_loaded:
            raise _bypassed("_load_best_model")


class _AfterSubclasses(Trainer):  # type: ignore[misc]
    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        self._cw_parameters = _parameter_versions(self.model)
        # The Trainer would count this checkpoint, which is not durable yet, and delete an older one.
        limit = self.args.save_total_limit
        self.args.save_total_limit = None
        try:
            super()._save_checkpoint(model, trial)
        finally:
            self.args.save_total_limit = limit

    def save_model(self, output_dir: str | None = None, _internal_call: bool = False) -> None:
        # With FSDP, the Trainer would gather the whole model before it calls `_save`.
        if not (self.is_fsdp_enabled and self._cw_checkpoints._is_being_saved(output_dir)):
            super().save_model(output_dir, _internal_call)

    def _load_best_model(self) -> None:
        self._cw_best_loaded = True
        best = self._cw_checkpoints._open(self.state.best_model_checkpoint)
        if best:
            best.load_model(self)
        else:
            super()._load_best_model()

    def get_resumed_dataloader(self, dataloader: Any, num_batches: int) -> Any:
        if _fetches_as_usual(self):
            num_batches = self._cw_checkpoints._last_batch.batches_to_skip(num_batches)
        return super().get_resumed_dataloader(dataloader, num_batches)

    def get_batch_samples(self, epoch_iterator: Iterator[Any], *args: Any, **kwargs: Any) -> Any:
        batch_check = self._cw_checkpoints._last_batch
        batch_check.compare(epoch_iterator)
        batches, count = super().get_batch_samples(epoch_iterator, *args, **kwargs)
        if batches:
            batch_check.note(self.state.global_step + 1, batches[-1])
        return batches, count


def _fetches_as_usual(trainer: Any) -> bool:
    """Return whether our `get_batch_samples` is sure to get the resumed loader's first batch."""
    for name in ("_run_epoch", "get_resumed_dataloader", "get_batch_samples"):
        method = getattr(trainer, name, None)
        is_overridden = getattr(method, "__func__", None) is not getattr(_AfterSubclasses, name, None)
        if is_overridden:
            return False
    return True


def _parameter_versions(model: Any) -> list[tuple[int, int]]:
    return [(parameter._version, parameter.data_ptr()) for parameter in model.parameters()]


def _bypassed(method: str) -> UnsupportedTrainerError:
    return UnsupportedTrainerError(
        what=f"its {method} does not call the Trainer's", fix=f"call super().{method} in that method."
    )


def _skipped_in_checkpoints(name: str) -> Callable[..., None]:
    """Return a replacement for a save method, which writes nothing into the checkpoint being saved."""

    def save(self: Any, output_dir: str | None = None, *args: Any, **kwargs: Any) -> None:
        if not self._cw_checkpoints._is_being_saved(output_dir):
            getattr(super(_AfterSubclasses, self), name)(output_dir, *args, **kwargs)

    return save


def _from_repository(name: str) -> Callable[..., None]:
    """Return a replacement for a load method, which loads a resumed checkpoint from the repository."""

    def load(self: Any, *args: Any, **kwargs: Any) -> None:
        self._cw_loaded = name
        folder = args[0] if args else kwargs.get("checkpoint", kwargs.get("resume_from_checkpoint"))
        stored = self._cw_checkpoints._resumed_at(folder)
        if stored:
            _LOADS[name](stored, self)
        else:
            getattr(super(_AfterSubclasses, self), name)(*args, **kwargs)

    return load


def _checked(name: str) -> Callable[..., None]:
    """Return a wrapper for a load method, which refuses a subclass that does not call the Trainer's.

    Such a subclass would find no file, and might go on without an error.
    """

    def load(self: Any, folder: Any, *args: Any, **kwargs: Any) -> None:
        self._cw_loaded = None
        getattr(super(_BeforeSubclasses, self), name)(folder, *args, **kwargs)
        if self._cw_loaded is None and self._cw_checkpoints._resumed_at(folder):
            raise _bypassed(name)

    return load


for _name in _SAVES:
    setattr(_AfterSubclasses, _name, _skipped_in_checkpoints(_name))
for _name in _LOADS:
    setattr(_AfterSubclasses, _name, _from_repository(_name))
    setattr(_BeforeSubclasses, _name, _checked(_name))
