"""`migrate.on`: examines one job's nodes, and runs `migrate --or-restart` to leave sick ones."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from cw_snapshot.coordinator.policy.config.model import Migrate
from cw_snapshot.coordinator.policy.healing import decisions
from cw_snapshot.coordinator.policy.healing.decisions import Hold
from cw_snapshot.coordinator.policy.healing.health_issues import Streak, Symptom
from cw_snapshot.coordinator.policy.healing.supervisor import Case
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob

_WHY = "sick node"
_PATIENCE = 600.0
"""Seconds that a move waits for a take before somebody is told."""


class Moving:
    def __init__(self, case: Case) -> None:
        self._case = case
        self._streak = Streak()
        self._look_at = self._sick_at = 0.0
        self._ran = self._waits = False
        self._locked_out = False
        """The next look is due as soon as the job's lock is free."""

    async def look(self) -> None:
        case = self._case
        if case.ticks < self._look_at and (not self._locked_out or case.examiner.is_locked(case.job)):
            return
        self._waits = self._locked_out = False
        try:
            await self._look()
        finally:
            if not self._waits:
                case.queued_at = None
                case.forget("wait")

    async def _look(self) -> None:
        case, rules = self._case, self._case.rules.migrate
        # One more look after the job's end, to report a fatal Xid that caused it.
        ran, self._ran = self._ran, case.whole
        if rules is None or not (case.whole or ran) or (job := case.examiner.record(case.job)) is None:
            recent = rules and case.ticks - self._sick_at < rules.window.total_seconds()
            case.symptoms = [symptom for symptom in case.symptoms if symptom.fatal and recent]  # for alerts
            case.straggler, self._streak = None, Streak()
            return
        self._look_at = case.ticks + rules.every.total_seconds()
        nodes = list(dict.fromkeys(job.nodes))
        found = await case.examine(job, nodes, rules)
        case.symptoms = [*found.symptoms, *await self._slow(job, rules)]
        if not case.whole:
            case.symptoms = [symptom for symptom in case.symptoms if symptom.fatal]
        if case.symptoms:
            self._sick_at = case.ticks
            await self._sick(job, rules)
        elif case.ticks - self._sick_at > rules.window.total_seconds():  # a flapping sensor is no news
            case.forget("symptoms", _WHY)
        await case.ask(case.examiner.read_spares, case.rules.spares, rules)
        if case.whole:
            blind = "".join(f"; warning: {problem}" for problem in found.problems)
            case.tell_once("sensors", f"examining its nodes for {', '.join(rules.on)}{blind}")

    async def _slow(self, job: ClusterJob, rules: Migrate) -> list[Symptom]:
        case = self._case
        if "slow" not in rules.on:
            case.straggler = None
            return []
        verdict = await case.ask(case.examiner.straggler, job)
        if verdict.kind != "unknown":
            case.straggler, self._streak = verdict, self._streak.after(verdict.node, case.ticks)
        elif self._streak.count == 0 or case.ticks - self._streak.last > rules.window.total_seconds():
            case.straggler, self._streak = verdict, Streak()
        node = self._streak.node
        if node and node in job.nodes and case.straggler and self._streak.lasts(rules):
            return [Symptom(node, "slow", "; ".join(case.straggler.evidence))]
        return []

    async def _sick(self, job: ClusterJob, rules: Migrate) -> None:
        case = self._case
        evidence = [str(symptom) for symptom in case.symptoms]
        case.tell_once(
            "symptoms", f"sick: {'; '.join(evidence)}", {(s.node, s.sign, s.fatal) for s in case.symptoms}
        )
        sources = decisions.to_leave(case.chart, case.symptoms, job.nodes, rules, case.ticks)
        hold: Hold | None
        if isinstance(sources, Hold):
            hold = sources
        else:
            spares, hold = await case.spares(job, len(sources))
            if not (case.open and case.whole) or case.examiner.record(case.job) != job:
                return
            if spares and case.examiner.is_locked(case.job):  # `migrate` would first ask Slurm for nodes
                self._locked_out, hold = True, self._wait()
            elif spares:
                with case.reserve(spares):
                    hold = await self._move(job, dict(zip(sources, spares, strict=False)), rules)
        if hold:
            case.alarm(_WHY, "not moved", hold, evidence)

    def _wait(self) -> Hold | None:
        case, self._waits = self._case, True
        if case.queued_at is None:
            case.queued_at = case.ticks
        case.tell_once("wait", "the move waits for a running take or another operation")
        if case.ticks - case.queued_at < _PATIENCE:
            return None
        waited = f"it has waited {_PATIENCE / 60:g} min for another operation"
        return Hold("busy", f"{waited}; `cw-snapshot status` shows it, and `cw-snapshot abort` ends it")

    async def _move(self, job: ClusterJob, spares: Mapping[str, str], rules: Migrate) -> Hold | None:
        case, before = self._case, self._case.chart.moves
        symptoms = [symptom for symptom in case.symptoms if symptom.node in spares]
        evidence = [str(symptom) for symptom in symptoms]
        words = [
            "migrate",
            job.id,
            "--from",
            ",".join(spares),
            "--to",
            ",".join(spares.values()),
            "--or-restart",
        ]
        words += ["--json", "--gpu"] if case.rules.gpu else ["--json"]
        if rules.drain_source and (ours := [str(s) for s in symptoms if s.sign != "drain"]):
            words += ["--drain", ours[0]]
        if not case.record(decisions.begin_move(case.chart, case.ticks)):
            case.chart = replace(case.chart, moves=before)
            return Hold("not-recorded", "the attempt can't be counted; check the state directory")
        way = ", ".join(f"{old} -> {new}" for old, new in spares.items())
        case.tell_once("move", f"moving {way}: {'; '.join(evidence)}", way)
        ended = await case.work.command(words, case.rules)
        if ended.error == "busy":  # a take is under way; the job has felt nothing
            case.record(replace(case.chart, moves=before))
            return self._wait()
        case.forget("move", _WHY)
        chart = decisions.end_move(case.chart, [] if ended.code else symptoms, job.nodes, case.ticks)
        result = "failed" if ended.code else "restarted" if ended.document.get("restarted") else "moved"
        case.record(chart.counted(f"migrate:{result}"))
        if ended.code:
            case.failed_on |= dict.fromkeys(spares.values(), case.ticks)
            return Hold(ended.error, ended.advice)
        case.symptoms, case.straggler, self._streak = (), None, Streak()
        pause, left = ended.document.get("pause_seconds"), decisions.moves_left(chart, rules, case.ticks)
        paused = "" if pause is None else f", paused {pause:.2f} s"
        case.tell(f"{result} {way}{paused}; moves left in this hour: {left}")
        case.succeeded(_WHY, evidence, "migrate", ended.document)
        return None
