"""How a policy's `same_step` and `mirror` reach the start of a job, since no runner starts one.

The runner saves its policies' selectors with its state, where `run` and the agents of containers read them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.jobs.documents import PolicyStateStorage, cluster_documents
from cw_snapshot.coordinator.records.directory import StateDamagedError
from cw_snapshot.errors import CwError

if TYPE_CHECKING:  # it imports pydantic, which most starts can do without
    from cw_snapshot.coordinator.policy.config.model import PolicyDocument

_FOLDER = "policy/starts"
_NAME = "same-step"


def save_selectors(documents: PolicyStateStorage, document: PolicyDocument) -> None:
    """Save which jobs get the hook. The policies that don't ask for it count too, since the first one wins.

    :raises CwError: the store can't be reached, or another runner leads.
    """
    from cw_snapshot.coordinator.policy.config.rules import rules_of

    rules = rules_of(document)
    policies = [
        {
            "name": one.name,
            "selector": one.selector.model_dump(exclude_none=True),
            "on": rules[one.name].same_step,
        }
        | ({"mirror": rules[one.name].mirror} if rules[one.name].mirror else {})
        for one in document.policies
    ]
    selectors = {"policies": policies} if any(entry["on"] for entry in policies) else {}
    with dropping(StateDamagedError):
        if selectors == (documents.read(_FOLDER, _NAME) or {}):
            return
    documents.write(_FOLDER, _NAME, selectors)


def same_step_policy(settings: Settings, job: str, labels: Mapping[str, str], namespace: str = "") -> str:
    """Return the name of the policy that asks for the hook in a job that is about to start, or "".

    Nothing here may keep a job from starting. The runner reports one that should have the hook, and has not.
    """
    return str(_policy_with_hook(settings, job, labels, namespace).get("name", ""))


def mirror_policy(settings: Settings, job: str, labels: Mapping[str, str], namespace: str = "") -> int:
    """Return the budget of the mirror that a policy asks for in a job that is about to start, or 0."""
    budget = _policy_with_hook(settings, job, labels, namespace).get("mirror")
    return budget if isinstance(budget, int) else 0


def _policy_with_hook(
    settings: Settings, job: str, labels: Mapping[str, str], namespace: str
) -> Mapping[str, Any]:
    with dropping(CwError, LookupError, TypeError, ValueError):
        for policy in cluster_documents(settings).read(_FOLDER, _NAME)["policies"]:
            from cw_snapshot.coordinator.policy.config.model import JobSelector
            from cw_snapshot.coordinator.policy.config.rules import RunningJob, selects

            starting_job = RunningJob(job, 0, 0.0, labels, namespace=namespace)
            selected = selects(JobSelector(**policy["selector"]), starting_job)
            if selected is not False:
                return policy if selected and policy["on"] else {}
    return {}
