"""Finds the checkpoint from which a Trainer resumes, and puts its files where the Trainer looks for them.

`folders.py` explains pointers and stock folders.
"""

from __future__ import annotations

import json
import logging
from pathlib import Path
from typing import Any

from cw_snapshot.errors import UsageError
from cw_snapshot.storage.format.commit import SnapshotRef
from cw_snapshot.tensors.errors import NoTrainerCheckpointError, UnsupportedTrainerError
from cw_snapshot.tensors.series import Series
from cw_snapshot.torch._checkpoints import Reader
from cw_snapshot.torch._model_parts import PeftStateCapture
from cw_snapshot.torch._trainer import folders
from cw_snapshot.torch._trainer.ranks import TrainerRanks
from cw_snapshot.torch._trainer.state import StoredCheckpoint

_log = logging.getLogger("cw_snapshot")


class TrainerResumer:
    """All ranks call `unpack` together. Only rank 0 calls the methods that find or refuse a checkpoint."""

    def __init__(
        self, trainer: Any, series: Series, ranks: TrainerRanks, peft_capture: PeftStateCapture
    ) -> None:
        self._trainer = trainer
        self._series = series
        self._ranks = ranks
        self._peft_capture = peft_capture

    def find_latest(self) -> str | None:
        latest_id = self._reader(self._series.name).find()
        if latest_id:
            return latest_id
        stock_folder = folders.newest_stock(self._ranks.output_dir)
        return str(stock_folder) if stock_folder else None

    def resolve(self, path: str) -> SnapshotRef | None:
        """Return the entry that a folder, a label or an id means. None for the Trainer's own checkpoint."""
        name = self._series.name
        path = path.removeprefix(f"{name}:")  # as the commands name a checkpoint
        folder = Path(path)
        if folders.is_stock(folder):
            return None
        is_label_or_id = folder.name == path
        is_of_this_run = (
            is_label_or_id or folder.absolute().parent.resolve() == self._ranks.output_dir.resolve()
        )
        ref = folders.read_pointer(folder)
        points_elsewhere = ref is not None and ref.job != name
        if is_of_this_run and not points_elsewhere:
            # Go by the label. Our pointer may be missing or old, if the job has run on other nodes meanwhile.
            entry_id = self._reader(name).find(folder.name)
        elif ref is not None:
            name = ref.job
            entry_id = self._reader(name).find(ref.snapshot)
        else:
            entry_id = None
        if entry_id is None:
            raise NoTrainerCheckpointError(which=path)
        return SnapshotRef(name, entry_id)

    def refuse_later_stock(self, resumed: str | None) -> None:
        stock_folder = folders.newest_stock(self._ranks.output_dir)
        step = json.loads(Path(resumed, folders.STATE_FILE).read_bytes())["global_step"] if resumed else 0
        if stock_folder and (folders.step_of(stock_folder.name) or 0) > step:
            raise UnsupportedTrainerError(
                what=f"it starts at step {step}, and would overwrite a part of {stock_folder}, "
                "which was saved without a repository",
                fix="resume from that folder, move it away, or use another output_dir.",
            )

    def read_checkpoint(self, ref: SnapshotRef) -> StoredCheckpoint:
        rank = self._trainer.args.process_index
        return StoredCheckpoint(self._reader(ref.job), ref.snapshot, rank, self._peft_capture)

    def unpack(self, ref: SnapshotRef, stored: StoredCheckpoint, temporary: Path) -> str:
        """Write a checkpoint's small files, which the Trainer reads by itself, and return their folder."""
        self._refuse_other_step_size(stored)
        if not stored.has_optimizer:
            _log.warning("%s has only the model, so the optimizer and scheduler start afresh.", stored.label)
        state = json.loads(stored.files[folders.STATE_FILE])
        best = state["best_model_checkpoint"]
        if best:
            state["best_model_checkpoint"] = self._restore_best_folder(best, ref.job)
        folder = temporary / f"checkpoint-{int(state['global_step'])}"
        folders.write_files(folder, {**stored.files, folders.STATE_FILE: json.dumps(state).encode()})

        # Callbacks are not told the resumed folder, and look where they have written.
        output_folder = self._ranks.output_dir / folder.name
        self._restore_callback_files(ref, stored, output_folder)
        for name in stored.callback_files:
            link = folders.place_for(folder, name)
            link.unlink(missing_ok=True)
            link.symlink_to(output_folder / name)
        if self._ranks.is_first_of_node:
            folders.remove_interrupted(self._ranks.output_dir, state["global_step"])
        self._ranks.barrier()
        return str(folder)

    def _restore_callback_files(self, ref: SnapshotRef, stored: StoredCheckpoint, folder: Path) -> None:
        def restore() -> None:
            if folders.is_stock(folder):
                raise folders.in_the_way(folder)
            # Without this entry's pointer, the files may be those of another save at the same step.
            is_current = folders.read_pointer(folder) == ref
            folders.create(folder)
            if not is_current:
                folders.write_files(folder, stored.files)
            for name in stored.callback_files:
                if not (is_current and (folder / name).exists()):
                    folders.write_files(folder, {name: stored.read_callback_file(name)})
            folders.write_pointer(folder, ref)

        if stored.callback_files:
            # First rank 0, so that the other nodes of a shared file system have nothing to fetch.
            self._ranks.from_rank_0(restore)
            if self._ranks.is_first_of_node:
                restore()
            self._ranks.barrier()

    def _restore_best_folder(self, best: str, name: str) -> str:
        """Give the best checkpoint a folder on each node, or the Trainer would forget it. Return the path."""
        folder = Path(self._trainer.args.output_dir, Path(best).name)

        def find() -> SnapshotRef | None:
            if folders.is_stock(folder):
                return None
            entry_id = self._reader(name).find(folder.name)
            if entry_id:
                return SnapshotRef(name, entry_id)
            # The resumed run may itself have begun with a checkpoint of another name.
            ref = folders.read_pointer(Path(best))
            return ref if ref and self._reader(ref.job).find(ref.snapshot) else None

        ref = self._ranks.from_rank_0(find)
        if ref is None:
            return best
        self._restore_callback_files(ref, self.read_checkpoint(ref), folder)
        folders.create(folder)
        folders.write_pointer(folder, ref)
        return str(folder)

    def _refuse_other_step_size(self, stored: StoredCheckpoint) -> None:
        """Refuse a resume on another number of ranks that changes the samples of a step.

        The Trainer computes its position in the data from the step's number and the current batch size.
        """
        args = self._trainer.args
        samples = self._trainer.get_total_train_batch_size(args)
        is_resized = stored.ranks != args.world_size and stored.samples_per_step != samples
        if is_resized and not args.ignore_data_skip:
            raise UsageError(
                what=f"{stored.label} was saved with {stored.samples_per_step} samples a step on "
                f"{stored.ranks} ranks. This run has {samples} on {args.world_size}, so it would repeat or "
                "skip data. Change per_device_train_batch_size or gradient_accumulation_steps to get "
                f"{stored.samples_per_step} again, or set ignore_data_skip=True."
            )

    def _reader(self, name: str) -> Reader:
        return Reader(self._series.repository, name)
