"""Tells the log, a policy's hooks and its webhook how a task has ended.

When a task begins to fail, the webhook gets the event `error`, and `stats.told` notes that. The task's next
success sends `recovered`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Unpack

from cw_snapshot._system.launcher import python_module
from cw_snapshot.coordinator.policy import subprocesses
from cw_snapshot.coordinator.policy.config.model import HookCommand
from cw_snapshot.coordinator.policy.config.rules import JobRules
from cw_snapshot.coordinator.policy.event_text import event_text
from cw_snapshot.coordinator.policy.jobs.state import JobStats, PolicyTask
from cw_snapshot.coordinator.policy.messages import (
    EventDetails,
    PolicyEvent,
    WebhookDelivery,
)
from cw_snapshot.coordinator.policy.schedule.due import RunOutcome
from cw_snapshot.coordinator.policy.subprocesses import CommandResult

SCHEMA = "cw-snapshot/policy-event/1"
_WEBHOOK_ARGV = python_module("cw_snapshot.coordinator.policy.webhook")
_WEBHOOK_TIMEOUT = timedelta(seconds=10)
_HOOK_KILL_DELAY = timedelta(seconds=3)
"""How long a timed-out hook gets between SIGTERM and SIGKILL. It is short: unlike a take, a hook has no job
to resume, and the node may be about to be preempted.
"""


@dataclass(frozen=True, slots=True)
class PolicyTaskRun:
    """One execution of a policy task, such as a take or a drill, with the job's rules and statistics."""

    task: str
    """The name of the policy task: "take", "verify", "drill" or "retention". When this object only serves to
    report an automatic recovery or migration, it is the cause of that instead, such as "node loss".
    """
    job: str
    rules: JobRules
    why: str
    stats: JobStats

    def event(self, event: str, **more: Unpack[EventDetails]) -> PolicyEvent:
        """Build the JSON document that tells the policy's hooks and webhook about an event of this task."""
        return {
            "schema": SCHEMA,
            "event": event,
            "job": self.job,
            "policy": self.rules.policy,
            "why": self.why,
            **more,
        }


class TaskNotifier:
    def __init__(self, environment: Mapping[str, str], log: Callable[[str], None]) -> None:
        self._environment = environment
        self._log = log

    async def report_failure(self, run: PolicyTaskRun, code: str, message: str) -> RunOutcome:
        run.stats.record_failure(run.task, code, message)
        what = "no snapshot" if run.task == PolicyTask.TAKE.value else f"{run.task} failed"
        self._log(f"{run.job}: {what} ({code}): {message}")
        event = run.event("error", code=code, message=message)
        await self.run_error_hooks(run, event)
        was_reported = run.task in run.stats.told
        always = run.rules.notify is not None and run.rules.notify.always
        if always or not was_reported:
            is_delivered = await self.post_event(run, event)
            if is_delivered and not was_reported:
                run.stats.told.append(run.task)
        return RunOutcome.FAILED

    async def report_success(self, run: PolicyTaskRun, **more: Unpack[EventDetails]) -> None:
        """Note that a task, such as a take, has succeeded. If the webhook was told that it was failing, tell
        it that it works again.

        :param more: extra fields for the webhook's event; only a take has any.
        """
        run.stats.record_success(run.task)
        always = run.rules.notify is not None and run.rules.notify.always
        if run.task in run.stats.told:
            is_delivered = await self.post_event(run, run.event("recovered", **more))
            if is_delivered:
                run.stats.told.remove(run.task)
        elif always and run.task == PolicyTask.TAKE.value:
            await self.post_event(run, run.event("after", **more))

    async def run_error_hooks(self, run: PolicyTaskRun, event: PolicyEvent) -> None:
        hook_error = await self.run_hooks(run.rules.hooks.on_error, run, event)
        if hook_error:
            self._log(f"{run.job}: {hook_error}")

    async def run_hooks(self, hooks: Sequence[HookCommand], run: PolicyTaskRun, event: PolicyEvent) -> str:
        """Run the policy's hook commands in order, each with `event` as JSON on its stdin. Stop at the first
        that fails and return its error message; return "" if all succeed.
        """
        deadline = run.rules.hooks.deadline
        for hook in hooks:
            completed = await self.run_hook(hook, run.rules, event)
            if completed.timed_out or completed.code:
                how = f"took longer than {deadline}" if completed.timed_out else completed.message
                return f"hook {hook!r} failed: {how}"
        return ""

    async def run_hook(
        self, hook: HookCommand, rules: JobRules, given: Mapping[str, object]
    ) -> CommandResult:
        """Run a user's command from the policy file, a hook or a health check, with `given` as JSON on its
        stdin.
        """
        argv = ["/bin/sh", "-c", hook] if isinstance(hook, str) else hook
        return await subprocesses.run(argv, self._environment, rules.hooks.deadline, given, _HOOK_KILL_DELAY)

    async def post_event(self, run: PolicyTaskRun, event: PolicyEvent) -> bool:
        """Post an event to the webhook of the job's policy, and return whether that worked. Return False if
        the policy has no webhook.
        """
        if run.rules.notify is None:
            return False
        request: WebhookDelivery = {
            "url": run.rules.notify.webhook,
            "event": {**event, "text": event_text(event)},
        }
        completed = await subprocesses.run(
            _WEBHOOK_ARGV, self._environment, _WEBHOOK_TIMEOUT, request, _HOOK_KILL_DELAY
        )
        if completed.timed_out or completed.code:
            how = "it did not answer" if completed.timed_out else completed.message
            self._log(f"{run.job}: the webhook was not notified: {how}")
            return False
        return True
