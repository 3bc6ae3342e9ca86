"""Turn what the steps of `network audit` return into findings. Pure.

Whatever could not be checked is a warning, so that an audit passes only if all of it has run.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

from cw_snapshot._text import first_lines
from cw_snapshot.coordinator.diagnostics.cluster_checks import error_reason, summarize
from cw_snapshot.coordinator.diagnostics.fabric.verdict import FabricLink, NetworkVerdict
from cw_snapshot.coordinator.diagnostics.links.bandwidth import LinkTestReport
from cw_snapshot.coordinator.diagnostics.links.faults import rate_text
from cw_snapshot.coordinator.diagnostics.links.rounds import Networks, NicUnderTest
from cw_snapshot.coordinator.diagnostics.node_checkups import answered
from cw_snapshot.coordinator.protocol.messages.checkup import MachineChecksAnswer
from cw_snapshot.coordinator.protocol.messages.probes import NicFactsJson
from cw_snapshot.coordinator.schedulers.host_lists import compress
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding, Severity, merge_similar

_BYTES_PER_MEGABIT = 125e3
_NIC_PROPERTIES: dict[str, Callable[[NicFactsJson], str]] = {
    "MTU": lambda nic: str(nic["mtu"]),
    "speed": lambda nic: rate_text(nic["speed"] * _BYTES_PER_MEGABIT) if nic["speed"] else "",
    "driver": lambda nic: nic["driver"],
    "firmware": lambda nic: nic["firmware"],
}
"""What all NICs of one network should have in common. Each function returns "" if it is unknown."""
_SHOWN = 5


def not_checked(why: str, fix: str = "") -> Finding:
    return Finding("not-checked", Severity.WARNING, "not checked", why, fix)


def left_out(answers: Mapping[str, object], what: str) -> list[Finding]:
    """Return findings that name the nodes whose answer is an error."""
    errors = [
        (node, Finding("not-checked", Severity.WARNING, what, error_reason(error), error.fix))
        for node, error in answers.items()
        if isinstance(error, CwError)
    ]
    return summarize("not-checked", "", errors) if errors else []


def cluster(findings: Sequence[Finding]) -> list[Finding]:
    """Return `doctor`'s findings, with a warning where it only notes that it could not check."""
    return [
        replace(finding, severity=max(finding.severity, Severity.WARNING))
        if finding.inconclusive
        else finding
        for finding in findings
    ]


def machines(answers: Mapping[str, MachineChecksAnswer | CwError]) -> list[Finding]:
    """Return each problem once, with the nodes that have it, and which nodes have none."""
    checked = answered(answers)
    problems = []
    for node, answer in checked.items():
        node_findings = map(Finding.from_json, answer["findings"])
        problems += [(node, finding) for finding in node_findings if finding.severity is not Severity.OK]

    findings = left_out(answers, "doctor's checks have not run on some nodes")
    if problems:
        findings += summarize("machines", "", problems)
    healthy = sorted(checked.keys() - {node for node, _ in problems})
    if healthy:
        findings.append(Finding("machines", Severity.OK, f"doctor's checks pass on {compress(healthy)}"))
    return findings


def differences(networks: Networks, facts: Mapping[NicUnderTest, NicFactsJson]) -> Iterator[Finding]:
    """Warn of each property in which the NICs of a network differ, and list those in which they are alike."""
    for network, nics in networks.items():
        alike = []
        for name, read in _NIC_PROPERTIES.items():
            nics_by_setting: dict[str, list[NicUnderTest]] = defaultdict(list)
            for nic in nics:
                nics_by_setting[read(facts[nic])].append(nic)
            if len(nics_by_setting) == 1:
                (setting,) = nics_by_setting
                if setting:
                    alike.append(f"{name} {setting}")
                continue
            evidence = _difference_text(nics_by_setting, len(nics))
            what = f"the NICs of {network} differ in {name}"
            fix = "configure these NICs alike, or leave some out with --nics"
            yield Finding(f"nic-{name.lower()}", Severity.WARNING, what, evidence, fix)
        if alike:
            yield Finding("nics", Severity.OK, f"the {len(nics)} NICs of {network} have {', '.join(alike)}")


def _difference_text(nics_by_setting: Mapping[str, Sequence[NicUnderTest]], nic_count: int) -> str:
    """Say which NICs have which setting. If a majority agrees, its NICs are only counted."""
    largest_first = sorted(nics_by_setting, key=lambda setting: -len(nics_by_setting[setting]))
    texts = [f"{_nics_text(nics_by_setting[setting])}: {setting or 'unknown'}" for setting in largest_first]
    usual = largest_first[0]
    usual_count = len(nics_by_setting[usual])
    if 2 * usual_count > nic_count:
        return _listed(texts[1:], "; ") + f"; the other {usual_count}: {usual or 'unknown'}"
    return _listed(texts, "; ")


def _nics_text(nics: Sequence[NicUnderTest]) -> str:
    nodes = defaultdict(list)
    for nic in nics:
        nodes[nic.name].append(nic.node)
    return ", ".join(f"{name} of {compress(node_names)}" for name, node_names in nodes.items())


def _listed(texts: Sequence[str], separator: str = ", ") -> str:
    return separator.join(first_lines(texts, _SHOWN))


def _links_text(links: Sequence[FabricLink]) -> str:
    return _listed([link.with_port for link in links])


def idle(verdict: NetworkVerdict, *, whole_cluster: bool) -> Iterator[Finding]:
    """Yield the findings about the idle network.

    :param whole_cluster: whether all nodes took part. If not, it is normal that no flow crosses some links.
    """
    for fault in verdict.faults:
        what = f"faulty link {_links_text([fault.link])}"
        fix = (
            "check the link's cable and both ports"
            if fault.symptom == "loss"
            else "find the traffic that fills the link"
        )
        yield Finding("faulty-link", Severity.REFUSAL, what, fault.evidence, fix)
    yield from _doubts_or_clear(verdict, f"{verdict.subject} is clear")
    if verdict.not_probed:
        yield Finding("pod-network", Severity.OK, verdict.not_probed)
    if verdict.unknown and whole_cluster:
        what = "some links have had too few probes"
        fix = "check that these links are up and routed, and that the audit includes their nodes and NICs"
        yield Finding("unknown-links", Severity.WARNING, what, _links_text(verdict.unknown), fix)
    for network, why in verdict.untraced.items():
        yield Finding(
            "untraced",
            Severity.OK,
            f"no routes in {network} are known, so a fault can be located only at a NIC: {why}",
        )


def loaded(verdict: NetworkVerdict) -> Iterator[Finding]:
    """Yield the findings under load. Loss is only a warning: a full link may drop packets though healthy."""
    for fault in verdict.faults:
        what = f"link {_links_text([fault.link])} loses probes under load"
        fix = "if the link loses no probes when idle, check its capacity, buffers and flow control"
        yield Finding("loss-under-load", Severity.WARNING, what, fault.evidence, fix)
    yield from _doubts_or_clear(verdict, "no link loses probes under load")


def _doubts_or_clear(verdict: NetworkVerdict, clear: str) -> Iterator[Finding]:
    for doubt in verdict.doubts:
        candidates = f"candidates: {_links_text(doubt.candidates)}" if doubt.candidates else ""
        yield Finding("unsure", Severity.WARNING, f"unsure: {doubt.evidence}", candidates)
    if verdict.state == "clear":
        coverage = (
            f"{verdict.seen} of {verdict.seen + verdict.unknown_count} links seen in {verdict.seconds:.0f} s"
        )
        yield Finding(
            "clear", Severity.OK, f"{clear}: {coverage}; loss under {100 * verdict.loss_bound:.2g} %"
        )


def bandwidth(report: LinkTestReport) -> list[Finding]:
    findings = []
    comparison = report.comparison
    for fault in report.faults:
        severity = Severity.REFUSAL if fault.state == "dead" else Severity.WARNING
        what = f"some paths of {fault.network} are {fault.state}"
        findings.append(
            Finding(f"{fault.state}-paths", severity, what, f"{_listed(fault.nics)}: {fault.evidence}")
        )
    fix = "leave out NICs with --nics, or allow more time with --within"
    findings += [
        Finding("not-checked", Severity.WARNING, "the bandwidth test is not complete", note, fix)
        for note in report.notes
    ]
    for network, paths in comparison.paths.items():
        good_rates = [comparison.results[path].rate for path in paths if path not in comparison.bad]
        if good_rates:
            rates = f"usually {rate_text(comparison.usual[network])}, at least {rate_text(min(good_rates))}"
            what = f"{len(good_rates)} of {len(paths)} paths of {network} are alike: {rates}"
            findings.append(Finding("bandwidth", Severity.OK, what))
    return merge_similar(findings)
