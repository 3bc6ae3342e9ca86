"""Replaces the pods on a faulty node when a rank has failed (`protocol/lifecycle/faults.py`). The run then
goes on as after that node's death.

The first rank that fails judges all nodes of the run, since it may only have lost a peer. It also replaces
the faulty nodes' pods. The others follow the run's record, and one of them takes over if the judge falls
silent after its verdict. So the listings and deletions don't grow with the ranks that fail (P12).
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.policy.healing.gpu_faults import find_gpu_faults
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, KubernetesApiError
from cw_snapshot.coordinator.protocol.lifecycle.faults import (
    JUDGED_WITHIN,
    FailedRun,
    RecoverOptions,
    evidence_seconds,
    fault_line,
    next_try,
)
from cw_snapshot.coordinator.protocol.lifecycle.start import OwnFailure
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.run_record import PodFault, PodRunRecord, RunGeneration
from cw_snapshot.coordinator.records.protection_switch import read_switch
from cw_snapshot.coordinator.records.store.opening import kubernetes_api
from cw_snapshot.coordinator.schedulers.kubernetes.events import EventReason, post_event
from cw_snapshot.coordinator.schedulers.kubernetes.pod_release import cordon, cordoned_since, replace_pod
from cw_snapshot.coordinator.schedulers.kubernetes.pods import has_ended, pod_path
from cw_snapshot.coordinator.standby.client import StandbyClient
from cw_snapshot.coordinator.standby.peers import cluster_of
from cw_snapshot.coordinator.standby.unchanged.run_notes import change_generation, patiently
from cw_snapshot.coordinator.standby.unchanged.stop_signal import question_seconds

_VERDICT_WITHIN = JUDGED_WITHIN + 15
"""For so many seconds, a rank waits for the one that judges. Its agent may have died."""
_REPLACED_WITHIN = 10
"""So many seconds after a verdict, another rank goes on with the replacement of the pods."""
_CORDONED = "cordoned"


def faulty_nodes(caller: StandbyClient, *, is_on_trial: bool) -> tuple[str, ...]:
    """Return the nodes that have caused this rank's failure; none if the failure stands.

    A request that fails is asked again (P18). Nobody could replace the pod while the API server is away.

    :param is_on_trial: the rank was resumed so recently that its restore may have caused the failure.
    :raises CwError: the API server has been away for `JUDGED_WITHIN` seconds.
    """
    deadline = runtime.monotonic() + JUDGED_WITHIN
    documents = PodRunDocuments.of(caller.settings)
    record = patiently(partial(documents.find, caller.container.namespace, caller.request.run), deadline)
    options = record.recovery if record else None
    if not (record and options and options.failed_gpus):
        return ()
    if patiently(partial(read_switch, documents.store), deadline).is_off:
        return ()
    first_claim = PodFault(record.generation.since, caller.place, runtime.time())

    while True:
        claim = partial(_claimed, claim=first_claim, now=runtime.time())
        generation = patiently(partial(change_generation, caller, claim), deadline)
        fault = generation.present_fault if generation else None
        if generation is None or fault is None:
            return ()
        if fault.judge == caller.place:
            if fault.nodes is None:
                current = replace(record, generation=generation)
                fault = _judge(caller, current, options, fault, deadline, is_on_trial=is_on_trial)
            if fault.replacing_since:
                patiently(partial(_replace_pods, caller, record, fault))
            return fault.nodes or ()
        if fault.nodes is not None and not fault.replacing_since:
            return fault.nodes
        # This pod exits next. Its Job would count that, unless it is replaced first.
        if fault.nodes and caller.node in fault.nodes:
            patiently(partial(_replace_own_pod, caller))
            return fault.nodes
        seconds_left = fault.failed_at + _VERDICT_WITHIN - runtime.time()
        if seconds_left <= 0:
            return fault.nodes or ()
        runtime.sleep(min(question_seconds(record.run.size), seconds_left))


def _claimed(stored: RunGeneration, *, claim: PodFault, now: float) -> RunGeneration:
    """Return the generation with the claiming rank as its judge, if it needs one."""
    fault = stored.present_fault
    if stored.state != "adopted":
        return stored
    if fault is None:
        return replace(stored, fault=claim)
    if 0 < fault.replacing_since < now - _REPLACED_WITHIN:
        return replace(stored, fault=replace(fault, judge=claim.judge, replacing_since=now))
    return stored


def _judge(
    caller: StandbyClient,
    record: PodRunRecord,
    options: RecoverOptions,
    fault: PodFault,
    deadline: float,
    *,
    is_on_trial: bool,
) -> PodFault:
    """Look for evidence, and record and return the verdict."""
    documents = PodRunDocuments.of(caller.settings)
    api = kubernetes_api(caller.settings)
    assert api is not None
    run = record.run
    pods = patiently(partial(_placed_pods, api, record), deadline)
    evidence = patiently(partial(_evidence, caller, api, pods, fault), deadline)
    has_only_cordons = set(evidence.values()) == {_CORDONED}
    # An administrator's cordon explains no failure. It must not start a job with a bug from the top (P15).
    if has_only_cordons and not record.generation.may_have_snapshot:
        evidence = {}
    takes = patiently(partial(documents.takes_of, caller.job), deadline)
    failed_run = FailedRun(fault.since, fault.failed_at, takes.newest_at if takes else 0, record.fault_tries)
    number = next_try(options, failed_run)
    # First, or the next pod could get the same node.
    goes_on = bool(evidence and number) and _cordon_all(caller, api, evidence, deadline)
    nodes = tuple(sorted(evidence)) if goes_on else ()
    # A run that fails on trial is still owed the new start that its twin has had.
    is_owed_start = OwnFailure(is_on_trial, record.generation.would_have_restarted).starts_anew
    is_guess = goes_on and has_only_cordons and not is_owed_start
    verdict = replace(fault, nodes=nodes, is_guess=is_guess, replacing_since=runtime.time() if nodes else 0)

    def note_verdict(stored: PodRunRecord | None) -> PodRunRecord | None:
        if stored is None or stored.generation.present_fault != fault:
            return stored
        generation = replace(stored.generation, fault=verdict)
        return replace(
            stored, generation=generation, fault_tries=number if number and nodes else stored.fault_tries
        )

    # Before the deletions, whose stop signals must begin no save.
    patiently(partial(documents.change, run.namespace, run.name, note_verdict), deadline)
    if goes_on or (evidence and not number):
        line = fault_line(evidence, options, number)
        caller.log(line)
        post_event(api, run.namespace, caller.container.pod, EventReason.FAULTY_NODE, line)
    return verdict


def _replace_pods(caller: StandbyClient, record: PodRunRecord, fault: PodFault) -> None:
    api = kubernetes_api(caller.settings)
    assert api is not None
    for pod in _placed_pods(api, record):
        if pod["spec"]["nodeName"] in (fault.nodes or ()):
            replace_pod(api, pod, caller.job)

    def note_replaced(stored: RunGeneration) -> RunGeneration:
        if stored.fault and stored.fault.since == fault.since:
            return replace(stored, fault=replace(stored.fault, replacing_since=0))
        return stored

    change_generation(caller, note_replaced)


def _replace_own_pod(caller: StandbyClient) -> None:
    api = kubernetes_api(caller.settings)
    assert api is not None
    pod = api.get(pod_path(caller.container.namespace, caller.container.pod), dict, cached=False)
    # Some owners give the next pod the same name.
    if pod and not has_ended(pod) and pod["spec"].get("nodeName") == caller.node:
        replace_pod(api, pod, caller.job)


def _placed_pods(api: KubernetesApi, record: PodRunRecord) -> list[Any]:
    listed = api.get(
        pod_path(record.run.namespace),
        lambda answer: list(answer["items"]),
        cached=False,
        labelSelector=record.run.selector,
    )
    return [pod for pod in listed or () if not has_ended(pod) and pod["spec"].get("nodeName")]


def _evidence(caller: StandbyClient, api: KubernetesApi, pods: list[Any], fault: PodFault) -> dict[str, str]:
    # The caller's pod is not among them if a drain has evicted it since its failure.
    nodes = {caller.node, *(pod["spec"]["nodeName"] for pod in pods)}
    while True:
        now = runtime.time()
        seconds = evidence_seconds(fault.since, now)
        faults = find_gpu_faults(cluster_of(caller), nodes, seconds)
        evidence = dict.fromkeys(nodes & cordoned_since(api, now - seconds), _CORDONED) | faults.evidence
        if evidence or faults.is_complete or runtime.time() > fault.failed_at + JUDGED_WITHIN:
            return evidence
        runtime.sleep(1)


def _cordon_all(caller: StandbyClient, api: KubernetesApi, evidence: dict[str, str], deadline: float) -> bool:
    for node, why in evidence.items():
        try:
            patiently(partial(cordon, api, node, why), deadline)
        except KubernetesApiError as error:
            text = (
                f"its node {node} is faulty ({why}), but can't be cordoned: {error.message} "
                "Fix: an administrator sets the chart's value `healing`."
            )
            caller.log(text)
            post_event(api, caller.container.namespace, caller.container.pod, EventReason.CANNOT_HEAL, text)
            return False
    return True
