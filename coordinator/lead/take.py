"""Taking a job: all its trees at one instant, then one commit."""

from __future__ import annotations

import time
from dataclasses import replace

from cw_snapshot.coordinator.lead.conduct import Conducted, Conductor
from cw_snapshot.coordinator.lead.placement import member_names
from cw_snapshot.coordinator.lead.reports import TakePlan, TakeReport
from cw_snapshot.coordinator.lead.requests import TakeRequest
from cw_snapshot.coordinator.lead.site import Progress, Quiet, Site
from cw_snapshot.coordinator.lead.wrong_clocks import notes_of_take
from cw_snapshot.coordinator.node.take_errors import NotEndedError, TakeAbortedError, obstacles
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Barrier, Phase
from cw_snapshot.coordinator.protocol.cut import Cut
from cw_snapshot.coordinator.records.jobs import check_identity
from cw_snapshot.coordinator.signals import InterruptedBySignalError, ignore_signals
from cw_snapshot.storage.broker import LocalBroker
from cw_snapshot.storage.commit import Commit, NodeManifest
from cw_snapshot.storage.index import ChunkIndex
from cw_snapshot.storage.repository import Repository
from cw_snapshot.storage.timely import commit_in_time


def take(request: TakeRequest, site: Site, repository: Repository, progress: Progress) -> TakeReport:
    """Take a job. It keeps running, unless `request.stop`.

    :raises CwError: its exit code says what became of the job.
    """
    check_identity("job id", request.job)
    if request.name is not None:
        check_identity("snapshot name", request.name)
    options = {name: getattr(request, name) for name in ("stop", "name", "force", "collapse", "gpu")}
    report = TakeReport(request.job, nodes=site.nodes)
    with site.session("take", request.job, {**site.check(request), "options": options}, progress):
        assert site.op is not None
        try:
            _take(request, site, repository, report)
        except InterruptedBySignalError as error:
            raise TakeAbortedError(cause=error.message, fix="take again.") from error
        finally:
            site.op.result = report.to_json()
    if site.op.unwritten:
        report.warn("record", site.op.unwritten)
    return report


def plan_take(request: TakeRequest, site: Site) -> TakePlan:
    """What a take would find and cost. Nothing is stopped."""
    with site.session("plan", request.job, None, Quiet()):
        conductor = _conductor(request, site, None, ChunkIndex(()))
        done = conductor.lead(site.before, lambda _: False, deadlines.GIVE_UP)
        site.raise_take_failure(done, "")
    facts = {member: done.merged(member, Phase.PLAN) for member in member_names(site.nodes)}
    return TakePlan(request.job, site.findings(request.job, facts), site.tree_report)


def _conductor(
    request: TakeRequest, site: Site, repository: Repository | None, index: ChunkIndex
) -> Conductor:
    """Without a repository, the conductor runs a plan."""
    orders = [request.order(tree, plan_only=repository is None) for tree in range(len(site.nodes))]
    if request.gpu and site.knows_nccl(request.job):
        orders = [replace(order, nccl=site.settings.nccl_timeout) for order in orders]
    cut = Cut(*deadlines.cut_tries(site.settings.nccl_timeout))
    links = site.link(site.nodes, orders, repository, LocalBroker(index), gpu=request.gpu)
    barrier = Barrier(links.epoch, member_names(site.nodes), orders[0].phases)
    pause = deadlines.pause(site.settings.max_pause, stop=request.stop)
    return Conductor(barrier, links, deadlines.take_phases(pause, gpu=request.gpu), site.bytes_done, cut)


def _take(request: TakeRequest, site: Site, repository: Repository, report: TakeReport) -> None:
    site.stage("preflight")
    # First: a store that does not answer must cost the job nothing.
    if request.name is not None:
        repository.refuse_name(request.name)
    index = repository.load_index()
    conductor = _conductor(request, site, repository, index)
    report.local = site.tree_report

    def conclude(done: Conducted) -> bool:
        if site.in_cluster:
            ignore_signals()  # all nodes have stored their part: too much to throw away
        site.stage("commit")
        _collect(request, site, done, report)
        report.snapshot = _commit(request, site, repository, index, report).snapshot
        ignore_signals()
        report.durable_seconds = round(time.monotonic() - site.begun, 3)
        return not obstacles(report.findings)

    done = conductor.lead(site.before, conclude, deadlines.undone(gpu=request.gpu))
    report.phase_ends, report.phase_durations = done.times, done.durations
    site.raise_take_failure(done, report.snapshot)
    if request.stop:
        if found := obstacles(report.findings):
            raise NotEndedError(evidence=[*found, f"the snapshot {report.snapshot} is durable"])
        left = site.end_silent(request.job, done)
        report.notes += left
        report.stopped_job = not left
    for remark in notes_of_take(repository, request.job, report.snapshot):
        report.warn("clocks", remark)


def _collect(request: TakeRequest, site: Site, done: Conducted, report: TakeReport) -> None:
    """Fill the report with what the members have reported."""
    facts = {}
    for member in member_names(site.nodes):
        opened, stored = done.merged(member, Phase.OPEN), done.merged(member, Phase.PAGES)
        facts[member] = {**opened, **stored, "findings": opened["findings"] + stored.get("findings", [])}
        resumed = done.merged(member, Phase.GO, Phase.RELEASE, Phase.UP)
        report.node_times[member] = resumed["times"]
        if report.local is None:  # else they are among its findings
            report.notes += [f"{member}: {note}" for note in resumed.get("notes", [])]
    report.node_facts = site.findings(request.job, facts)
    if not request.stop:
        report.pause_seconds = max(times["went"] for times in report.node_times.values())


def _commit(
    request: TakeRequest, site: Site, repository: Repository, index: ChunkIndex, report: TakeReport
) -> Commit:
    incarnation, summary = site.summary(report)
    stored = list(report.node_facts.values())
    if "container" in stored[0]:
        summary = {**summary, "owner": stored[0]["owner"], "containers": [s["container"] for s in stored]}
    return commit_in_time(
        repository,
        index=index,
        job=request.job,
        incarnation=incarnation,
        nodes=[NodeManifest(n, s["manifest"], s["size"]) for n, s in zip(site.nodes, stored, strict=True)],
        indexes=[one["index"] for one in stored if one["index"]],
        name=request.name,
        summary=summary,
    )
