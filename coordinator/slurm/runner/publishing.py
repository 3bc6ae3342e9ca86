"""Turns the policy file into the rules of our Slurm plugin, and sends those to the nodes."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import product

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_each
from cw_snapshot.coordinator.cluster.slurm_steps import ANSWER_TIME
from cw_snapshot.coordinator.diagnostics.slurm_settings import job_findings, signal_findings, slurmd_timeout
from cw_snapshot.coordinator.node.launch_plan import shared_variables
from cw_snapshot.coordinator.policy.config.model import PolicyDocument
from cw_snapshot.coordinator.policy.config.rules import JobRules, rules_of
from cw_snapshot.coordinator.protocol.messages.slurm import SLURM_RULES, SlurmRulesQuestion
from cw_snapshot.coordinator.records.slurm.fleet_rules import (
    FleetDocument,
    FleetRule,
    SaveOptions,
)
from cw_snapshot.coordinator.schedulers.slurm_preemption import tmp_seconds
from cw_snapshot.errors import CwError


def fleet_of(document: PolicyDocument, repository: str, slurm_conf: Mapping[str, str]) -> FleetDocument:
    """Return the plugin's rules for this policy file, and what is wrong in Slurm's configuration."""
    rules_by_policy = rules_of(document)
    rules = [
        FleetRule(
            policy.name,
            policy.unchanged_jobs,
            _patterns(policy.selector.partition),
            _patterns(policy.selector.account),
            _patterns(policy.selector.user),
            rules_by_policy[policy.name].gpu,
            round(policy.resume_wait.total_seconds()),
            _save_options(rules_by_policy[policy.name]),
            recover=rules_by_policy[policy.name].recover_options,
            nccl_plugins=rules_by_policy[policy.name].nccl_plugins,
            same_step=rules_by_policy[policy.name].same_step,
            mirror=rules_by_policy[policy.name].mirror,
            resume_or_fail=policy.resume_or_fail,
        )
        for policy in document.policies
        if policy.unchanged_jobs and policy.is_for_slurms_plugin
    ]

    obstacle = "".join(finding.evidence for finding in signal_findings(slurm_conf))
    warnings = [f"{finding.what}; {finding.fix}" for finding in job_findings(slurm_conf)]
    return FleetDocument(
        rules,
        repository if document.store else "",
        obstacle,
        warnings if rules else [],
        slurmd_timeout=slurmd_timeout(slurm_conf),
        tmp_seconds=tmp_seconds(slurm_conf),
    )


def _save_options(rules: JobRules) -> SaveOptions:
    max_pause = rules.max_pause.total_seconds() if rules.max_pause else None
    return SaveOptions(rules.timeout.total_seconds(), max_pause, rules.carry_size, bool(rules.hooks.before))


def _patterns(selector_field: str | list[str] | None) -> list[str]:
    if selector_field is None:
        return ["*"]
    return [selector_field] if isinstance(selector_field, str) else selector_field


def plugin_text(fleet: FleetDocument) -> str:
    """Return the text of the file that native/slurm/spank.c reads.

    A line is `PARTITION ACCOUNT USER WAIT_SECONDS [same-step|mirror] [NAME=VALUE...]`, or
    `PARTITION ACCOUNT USER -` for jobs that are not to be protected. Further lines follow.
    """
    if fleet.obstacle:
        return _further_lines(fleet)
    lines = []
    for rule in fleet.rules:
        environment = shared_variables(gpu=rule.gpu)
        variables = [f"{name}={value}" for name, value in environment.items()]
        hook = ["mirror" if rule.mirror else "same-step"] if rule.same_step else []
        options = [str(rule.wait_seconds), *hook, *variables] if rule.mode == "protect" else ["-"]
        lines += [
            " ".join([*names, *options]) + "\n"
            for names in product(rule.partitions, rule.accounts, rule.users)
        ]
    return "".join(lines) + _further_lines(fleet)


def _further_lines(fleet: FleetDocument) -> str:
    """Return the lines `plugins:PARTITION ACCOUNT USER KEYS`, with commas between the keys, and the lines
    `once:PARTITION ACCOUNT USER yes` for `resume_or_fail`. Either ends in `-` for none.

    A site's plugin outlives an upgrade. One that does not know these lines takes them for other partitions'.
    """
    words = {
        "plugins": ["" if fleet.is_off else ",".join(rule.nccl_plugins) for rule in fleet.rules],
        # They stay while protection is off, so that a job which waits in the queue then fails.
        "once": ["yes" * rule.resume_or_fail for rule in fleet.rules],
    }
    return "".join(
        f"{prefix}:{' '.join(names)} {word or '-'}\n"
        for prefix, of_rules in words.items()
        if any(of_rules)
        for rule, word in zip(fleet.rules, of_rules, strict=True)
        for names in product(rule.partitions, rule.accounts, rule.users)
    )


def send_rules(fleet: FleetDocument, cluster: Cluster) -> list[str]:
    """Send the rules to all nodes of `cluster`. Return the nodes that have accepted them."""
    question = SlurmRulesQuestion(text=plugin_text(fleet), repository=fleet.repository)
    with cluster.connect(list(cluster.nodes)) as clients:
        answers = ask_each(
            SLURM_RULES,
            {node: (client, question) for node, client in clients.items()},
            ANSWER_TIME,
            only_reads=True,
        )
    return [node for node, answer in answers.items() if not isinstance(answer, CwError)]
