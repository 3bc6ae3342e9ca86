"""A restored rank's way through a same-step recovery.

`RankReplay.phase` is a state machine, which `advance` moves at the end of a step:

    waiting   computes steps, until the plan's start is reached and all ranks vote for the plan at a gate
    skipping  answers heavy calls from the journal, and installs the saved weights after the target
    proving   computes two steps or more; the first must match the journal, and no hollow tensor may remain
    proven    the end: the job goes on
    computed  the end, without a skipped step: the rank has reached the target first, or its hook is off
    refused   the end after a mismatch: `log.refuse` never returns, and the job must roll back

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import gc
import json
import pickle
from collections.abc import Mapping, Sequence
from typing import IO, TYPE_CHECKING, Callable

from .rescue import read_journal, read_offsets
from .slot import VersionStamp, read_stamp
from .state import marks

if TYPE_CHECKING:
    from .answers import ReplayProgressLine
    from .hook import RankHook
    from .journal import StepRecord
    from .proof import DeterminismEvidence

_PROOF_STEPS = 2


def _determinism(hook: RankHook) -> DeterminismEvidence | None:
    """Return the rank's evidence on whether the job is deterministic (`proof.py`).

    Return None if some rank has an older hook. The replay must then match exactly, whatever the job.
    This rank's own hook may be of release a357bd17, which has neither attribute.
    """
    return None if getattr(hook.gate, "has_older_hooks", True) else hook.log.determinism


class RankReplay:
    """One rank's part of a plan. A group is a set of ranks that are replicas of each other."""

    def __init__(
        self,
        number: int,
        steps: tuple[int, int],
        sources: Sequence[int],
        journal: IO[bytes],
        tensors: Mapping[int, IO[bytes]],
        progress: IO[bytes],
    ) -> None:
        """
        :param number: positive, and the same for all ranks.
        :param steps: the plan's start and target.
        :param sources: the group that supplies each parameter; empty if one group supplies all.
        :param tensors: the file of each such group.
        :param progress: gets a line of JSON for each phase, which outlives the rank.
        """
        self.number = number
        self._start, self._target = steps
        self._sources = sources
        self._journal = journal
        self._tensors = tensors
        self._progress = progress
        self._first_skipped = 0
        self._is_tolerant = False
        self._records: dict[int, StepRecord] = {}
        self._files_are_there: Callable[[int], bool] | None = None
        self.enter("waiting")

    def enter(self, phase: str, why: str = "") -> None:
        self.phase = phase
        line: ReplayProgressLine = {
            "phase": phase,
            "why": why,
            "first_skipped": self._first_skipped,
            "tolerant": self._is_tolerant,
        }
        self._progress.write(json.dumps(line).encode() + b"\n")
        self._progress.flush()

    def may_begin(self, hook: RankHook) -> bool:
        """Return whether to vote for the plan at this gate.

        Skipping must wait until the files that the skipped steps would save all exist, and until the rank can
        tell whether it is deterministic.
        """
        step = hook.log.step
        could_begin_skipping = self.phase == "waiting" and self._start <= step < self._target
        if not could_begin_skipping:  # there is nothing to wait for, and `advance` needs the vote to go on
            return True
        if self._files_are_there is None:
            try:
                self._files_are_there = hook.glue.files.check_for(self._load_first_run(), self._target)
            except Exception:  # `_begin_skipping` refuses a damaged journal
                return True
        return self._files_are_there(step) and not self._must_repeat_a_step(hook)

    def _load_first_run(self) -> dict[int, StepRecord]:
        if not self._records:
            self._records = read_journal(self._journal)
        return self._records

    def _must_repeat_a_step(self, hook: RankHook) -> bool:
        """Return whether the rank must compute another step, to learn whether it is deterministic."""
        step = hook.log.step
        determinism = _determinism(hook)
        if determinism is None or determinism.is_refuted:
            return False
        if determinism.has_repeated(self._records.get(step)):
            return False
        if step + 1 < self._target:
            return True
        # Only one step is left to skip. Give it up only if the proof would have something to compare.
        proof_record = self._records.get(self._target + 1)
        return bool(proof_record and pickle.loads(proof_record.notes))  # noqa: S301

    def advance(self, hook: RankHook) -> None:
        """Go on at the end of a step. Outside of skipped steps, all ranks must have this plan."""
        log = hook.log
        if self.phase == "skipping":
            if log.step == self._target:
                self._install(hook)
        elif self.phase == "proving":
            is_due = log.step >= self._target + _PROOF_STEPS
            if is_due and hook.state.order.all_stepped_after(self._target):
                gc.collect()  # a hollow tensor that is only garbage does no harm
                if any(storage.cw_level == marks.HOLLOW for storage in marks.hollow_storages):
                    log.refuse(
                        "the script keeps a tensor that was not computed, because its step was skipped"
                    )
                self._end(hook, "proven")
        elif log.step >= self._target:
            self._end(hook, "computed")
        elif log.step >= self._start:
            self._begin_skipping(hook)

    def end_if_late(self, hook: RankHook) -> None:
        """End a replay whose target the rank has passed by computing. The caller holds `hook.update`."""
        if self.phase == "waiting" and hook.log.step > self._target:
            self._end(hook, "computed")

    def give_up(self, hook: RankHook) -> None:
        """End a replay that has not begun, because the hook is off. The rank computes its steps."""
        self._end(hook, "computed")

    def _begin_skipping(self, hook: RankHook) -> None:
        log = hook.log
        log.on_refusal = lambda why: self.enter("refused", why)
        try:
            records = self._load_first_run()
            # The mirror's version may be older than the journal. A job that is not deterministic can
            # repeat one step from equal weights, but not more.
            log.first_run = {step: record for step, record in records.items() if step <= self._target + 1}
        except Exception as error:  # a damaged pickle raises almost anything
            log.refuse(f"the journal is damaged: {error}")
        determinism = _determinism(hook)
        if determinism and hook.gate:
            with log.guard:
                determinism.observe(log.first_run, hook.gate.own.records)
        log.skipping = True
        self._first_skipped = log.step + 1
        self.enter("skipping")

    def _install(self, hook: RankHook) -> None:
        """Load the rescued state at the end of the last skipped step, and begin the proof."""
        log = hook.log
        state = hook.state
        try:
            sources = self._locate_parameters()
            is_version = self._is_mirror_version(hook)
            state.load(sources, log.first_run[log.step].buffers, checksums=not is_version)
            # A writer clears a slot's stamp first, so an unchanged stamp proves a whole read.
            if is_version != self._is_mirror_version(hook):
                raise ValueError("the mirror's version was overwritten while it was read")
            hook.late.install(log.first_run[log.step].large_results)
        except Exception as error:
            log.refuse(f"the rescued tensors can't be installed: {error}")
        hook.regions.hollow_gradients.clear()
        self._adopt_records(hook)
        hook.kept.renew_samples()
        hook.report_comparison()
        log.skipping = False
        self.enter("proving")

    def _locate_parameters(self) -> list[tuple[IO[bytes], int]]:
        """Return the file and the offset of each parameter's saved state."""
        offsets = {group: read_offsets(file) for group, file in self._tensors.items()}
        groups = list(self._sources)
        if not groups:  # one group supplies all parameters
            for group, group_offsets in offsets.items():
                groups += [group] * len(group_offsets)
        return [(self._tensors[group], offsets[group][position]) for position, group in enumerate(groups)]

    def _adopt_records(self, hook: RankHook) -> None:
        """Journal the skipped steps again, so that a second death before the next snapshot skips them too.

        The same exchange tells whether any rank is not deterministic: its rounding reaches the others.
        """
        log = hook.log
        assert hook.gate is not None
        determinism = _determinism(hook)
        records = {step: log.first_run[step] for step in range(self._first_skipped, log.step + 1)}
        is_exact = not (determinism and determinism.is_refuted)
        # This sends the records to the peer that keeps their copy. It returns `number` if all ranks gave the
        # same, and otherwise 0.
        all_are_exact = hook.gate.mirror(records, number=int(is_exact))
        if hook.gate.off:
            log.refuse(hook.gate.off)
        if determinism and not all_are_exact:
            determinism.is_refuted = True
            self._is_tolerant = True

    def _is_mirror_version(self, hook: RankHook) -> bool:
        """Return whether the tensors are this rank's version of the target, from the run that the journal is
        of. Any other file must have checksums.
        """
        assert hook.gate is not None
        expected_stamp = VersionStamp(
            hook.gate.own.rank, self._target, hook.log.first_run[self._target].token
        )
        return all(read_stamp(file.fileno()) == expected_stamp for file in self._tensors.values())

    def _end(self, hook: RankHook, phase: str) -> None:
        for file in (self._journal, *self._tensors.values()):
            file.close()
        self.enter(phase)
        self._progress.close()  # before a take is allowed, which would have to restore these files
        hook.log.first_run = {}
        hook.log.on_refusal = None
        hook.replay = None
