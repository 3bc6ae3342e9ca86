"""The errors of checkpoints and weights."""

from __future__ import annotations

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame


class TensorsDamagedError(CwError):
    """The tensors of {entry} can't be trusted: {what}.

    Fix: `cw-snapshot verify` checks what is stored. Use another checkpoint or version, or publish again from
    a new Publisher.
    """

    code = "tensors-damaged"
    exit_code = ExitCode.INTEGRITY
    blames = Blame.SNAPSHOT


class TensorMismatchError(CwError):
    """The tensors don't fit {what}. Nothing was changed.

    Fix: {fix}
    """

    code = "tensor-mismatch"
    exit_code = ExitCode.REFUSED


class NoEntryError(CwError):
    """The repository has {what} under the name {name}.

    Fix: `cw-snapshot list` shows the names, and whether each holds snapshots, checkpoints or weights.
    """

    code = "no-entry"
    exit_code = ExitCode.NOT_FOUND


class HostMemoryError(CwError):
    """{needed_mib} MiB of host memory are needed for {purpose}, but {limit} leaves {free_mib} MiB.

    Fix: give the job more memory, or spread the tensors over more nodes.
    """

    code = "host-memory"
    exit_code = ExitCode.REFUSED


class UnsupportedValueError(CwError):
    """The state's {key} is or holds {what}. A checkpoint can't store that, since nothing in it is pickled.

    Fix: convert it in your `state_dict()` to dense tensors, numbers, text, bytes, lists or dicts.
    """

    code = "unsupported-value"
    exit_code = ExitCode.REFUSED


class TensorChangedError(CwError):
    """{key} was changed outside `optimizer.step()` while it was copied in the background. Nothing was stored.

    Fix: leave out `defer=True`. All tensors are then copied before the call returns.
    """

    code = "tensor-changed"
    exit_code = ExitCode.ABORTED


class SaveFailedError(CwError):
    """A checkpoint of {name} was not saved. The earlier checkpoints and the training's state are unharmed.

    Fix: remove the cause and save again. To train on without this checkpoint, catch this error and repeat
    the call that raised it, on all ranks alike.
    """

    code = "save-failed"
    exit_code = ExitCode.LOST


class LatestChangedError(CwError):
    """The ranks have found different checkpoints to load. Nothing was loaded.

    Fix: let one rank call `Reader.find()`, and give that id to every rank as `checkpoint_id`.
    """

    code = "latest-changed"
    exit_code = ExitCode.REFUSED


class OtherRankError(CwError):
    """Publishing failed on rank {rank}.

    Fix: see that rank's error. The next version that is published is stored whole.
    """

    code = "other-rank-failed"
    exit_code = ExitCode.ABORTED


class WeightsFolderError(CwError):
    """The folder {folder} can't take the weights: {what}. The version in it is unchanged.

    Fix: {fix}.
    """

    code = "weights-folder"
    exit_code = ExitCode.REFUSED


class PublishFailedError(CwError):
    """Version {version} of {name} {what}. The training's state is unharmed.

    Fix: remove the cause; the next version is stored whole. To train on, catch this error and repeat the call
    that raised it.
    """

    code = "publish-failed"
    exit_code = ExitCode.LOST


class EntryDeletedError(CwError):
    """{entry} was deleted while it was read. The tensors that were being loaded are incomplete.

    Fix: load a newer checkpoint or version. To stop the training's `keep_last` from deleting an entry, pin
    the entry with `cw-snapshot pin` before you load it.
    """

    code = "entry-deleted"
    exit_code = ExitCode.NOT_FOUND


class SaveMismatchError(CwError):
    """The ranks are not making the same save. Nothing was stored.

    Fix: make each call on all ranks, with the same name and `checkpoint_id`, and give each save a
    `checkpoint_id` of its own. If a call has raised on some ranks only, the ranks are out of step by one
    save: restart the training.
    """

    code = "save-mismatch"
    exit_code = ExitCode.ABORTED


class UnsupportedTorchError(CwError):
    """torch {version} runs `dcp.async_save` in a way that cw-snapshot does not support, so nothing was
    stored.

    Fix: use `dcp.save`, or a torch from {oldest} to {newest}. Don't pass what `Writer.stage` returns to a
    thread of your own.
    """

    code = "unsupported-torch"
    exit_code = ExitCode.REFUSED


class UnmergedAdapterError(CwError):
    """The weights have the tensor names of a PEFT adapter, such as {name}. An inference engine would find
    none of the names that it expects.

    Fix: publish the merged weights under the base model's names. Or publish only
    `peft.get_peft_model_state_dict(model)`, with `files` that have adapter_config.json and no config.json.
    """

    code = "unmerged-adapter"
    exit_code = ExitCode.REFUSED
