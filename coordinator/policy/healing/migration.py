"""Automatic migration (`migrate.on`): checks one job's nodes, and migrates the job away from unhealthy ones.

It runs `migrate --or-restart`. `decisions.nodes_to_migrate_from` applies the limits of the policy.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from cw_snapshot.coordinator.policy.config.model import MigrateConfig
from cw_snapshot.coordinator.policy.healing import decisions
from cw_snapshot.coordinator.policy.healing.decisions import Blocker
from cw_snapshot.coordinator.policy.healing.health_issues import HealthIssue, SlowStreak
from cw_snapshot.coordinator.policy.healing.supervisor import JobSupervisor
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob

_REASON = "sick node"
_LOCK_WAIT_ALERT = 600.0
"""How many seconds a migration waits for the job's lock before an alert is sent."""


class AutoMigration:
    """The loop that migrates one job away from unhealthy nodes."""

    def __init__(self, case: JobSupervisor) -> None:
        self._case = case
        self._streak = SlowStreak()
        self._look_at = self._sick_at = 0.0
        self._ran = self._waits = False
        self._locked_out = False
        """Whether the next check is due as soon as the job's lock is free."""

    async def poll(self) -> None:
        """Check the job's nodes if a check is due, and migrate the job if one is unhealthy."""
        case = self._case
        if case.ticks < self._look_at and (not self._locked_out or case.examiner.is_locked(case.job)):
            return
        self._waits = self._locked_out = False
        try:
            await self._check_nodes()
        finally:
            if not self._waits:
                case.queued_at = None
                case.reset_log_topics("wait")

    async def _check_nodes(self) -> None:
        case, rules = self._case, self._case.rules.migrate
        # One more check after the job's end, to report a fatal Xid that caused it.
        ran, self._ran = self._ran, case.whole
        if rules is None or not (case.whole or ran) or (job := case.examiner.find_job(case.job)) is None:
            recent = rules and case.ticks - self._sick_at < rules.window.total_seconds()
            case.symptoms = [symptom for symptom in case.symptoms if symptom.fatal and recent]  # for alerts
            case.straggler, self._streak = None, SlowStreak()
            return
        self._look_at = case.ticks + rules.every.total_seconds()
        nodes = list(dict.fromkeys(job.nodes))
        found = await case.check_health(job, nodes, rules)
        case.symptoms = [*found.symptoms, *await self._straggler_issues(job, rules)]
        if not case.whole:
            case.symptoms = [symptom for symptom in case.symptoms if symptom.fatal]
        if case.symptoms:
            self._sick_at = case.ticks
            await self._handle_issues(job, rules)
        elif case.ticks - self._sick_at > rules.window.total_seconds():  # a flapping sensor is no news
            case.reset_log_topics("symptoms", _REASON)
        await case.in_thread(case.examiner.read_spares, case.rules.spares, rules)
        if case.whole:
            blind = "".join(f"; warning: {problem}" for problem in found.problems)
            case.log_once("sensors", f"examining its nodes for {', '.join(rules.on)}{blind}")

    async def _straggler_issues(self, job: ClusterJob, rules: MigrateConfig) -> list[HealthIssue]:
        case = self._case
        if "slow" not in rules.on:
            case.straggler = None
            return []
        verdict = await case.in_thread(case.examiner.straggler, job)
        if verdict.kind != "unknown":
            case.straggler, self._streak = verdict, self._streak.extended(verdict.node, case.ticks)
        elif self._streak.count == 0 or case.ticks - self._streak.last > rules.window.total_seconds():
            case.straggler, self._streak = verdict, SlowStreak()
        node = self._streak.node
        if node and node in job.nodes and case.straggler and self._streak.is_persistent(rules):
            return [HealthIssue(node, "slow", "; ".join(case.straggler.evidence))]
        return []

    async def _handle_issues(self, job: ClusterJob, rules: MigrateConfig) -> None:
        case = self._case
        evidence = [str(symptom) for symptom in case.symptoms]
        case.log_once(
            "symptoms", f"sick: {'; '.join(evidence)}", {(s.node, s.sign, s.fatal) for s in case.symptoms}
        )
        sources = decisions.nodes_to_migrate_from(case.chart, case.symptoms, job.nodes, rules, case.ticks)
        hold: Blocker | None
        if isinstance(sources, Blocker):
            hold = sources
        else:
            spares, hold = await case.choose_spares(job, len(sources))
            if not (case.open and case.whole) or case.examiner.find_job(case.job) != job:
                return
            if spares and case.examiner.is_locked(case.job):  # `migrate` would first ask Slurm for nodes
                self._locked_out, hold = True, self._wait_for_lock()
            elif spares:
                with case.reserve(spares):
                    hold = await self._migrate(job, dict(zip(sources, spares, strict=False)), rules)
        if hold:
            case.alert(_REASON, "not migrated", hold, evidence)

    def _wait_for_lock(self) -> Blocker | None:
        case, self._waits = self._case, True
        if case.queued_at is None:
            case.queued_at = case.ticks
        case.log_once("wait", "the migration waits for a running take or another operation")
        if case.ticks - case.queued_at < _LOCK_WAIT_ALERT:
            return None
        waited = f"it has waited {_LOCK_WAIT_ALERT / 60:g} min for another operation"
        return Blocker("busy", f"{waited}; `cw-snapshot status` shows it, and `cw-snapshot abort` ends it")

    async def _migrate(
        self, job: ClusterJob, spares: Mapping[str, str], rules: MigrateConfig
    ) -> Blocker | None:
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
        if not case.save_state(decisions.begin_migration(case.chart, case.ticks)):
            case.chart = replace(case.chart, moves=before)
            return Blocker("not-recorded", "the attempt can't be counted; check the state directory")
        way = ", ".join(f"{old} -> {new}" for old, new in spares.items())
        case.log_once("move", f"migrating {way}: {'; '.join(evidence)}", way)
        ended = await case.work.run_command(words, case.rules)
        if ended.error == "busy":  # a take is under way; the job was not touched
            case.save_state(replace(case.chart, moves=before))
            return self._wait_for_lock()
        case.reset_log_topics("move", _REASON)
        chart = decisions.end_migration(case.chart, [] if ended.code else symptoms, job.nodes, case.ticks)
        result = "failed" if ended.code else "restarted" if ended.document.get("restarted") else "moved"
        case.save_state(chart.with_count(f"migrate:{result}"))
        if ended.code:
            case.failed_on |= dict.fromkeys(spares.values(), case.ticks)
            return Blocker(ended.error, ended.message_with_fix)
        case.symptoms, case.straggler, self._streak = (), None, SlowStreak()
        pause, left = ended.document.get("pause_seconds"), decisions.migrations_left(chart, rules, case.ticks)
        paused = "" if pause is None else f", paused {pause:.2f} s"
        case.log(f"{result} {way}{paused}; migrations left this hour: {left}")
        case.report_success(_REASON, evidence, "migrate", ended.document)
        return None
