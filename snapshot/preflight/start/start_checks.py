"""Runs all checks at a job's start. Those for containers and GPUs are imported only when needed, because
`cw-snapshot run` must start quickly.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.images.metadata import platform_info
from cw_snapshot.snapshot.preflight.running import not_checked
from cw_snapshot.snapshot.preflight.start import devices
from cw_snapshot.snapshot.preflight.start.facts import StartFacts

_ENVIRONMENT_CODES = ("nccl", "nccl-environment", "rdma-fallback", "rdma-tcp", "uverbs")
_RESTORED_PREFIX = (
    "a restored job keeps its environment variables; when you next start the job from the beginning, "
)


def findings(start: StartFacts) -> list[Finding]:
    """Return the findings about a start, the worst first. A refusal means that every take or restore would be
    refused; it does not stop the start.
    """
    all_findings = [
        *_check_criu(),
        *platform_info.check_seccomp(),
        *_errors_as_warnings(devices.findings(start)),
    ]
    if start.container:
        from cw_snapshot.snapshot.preflight.start import container

        all_findings += _errors_as_warnings(container.findings(start))
    if start.gpu:
        from cw_snapshot.snapshot.preflight.start import gpu

        all_findings += _errors_as_warnings(gpu.findings(start))
    if start.restored:
        all_findings = [
            replace(finding, fix=_RESTORED_PREFIX + finding.fix)
            if finding.code in _ENVIRONMENT_CODES
            else finding
            for finding in all_findings
        ]
    return sorted(all_findings, key=lambda finding: -finding.severity)


def _errors_as_warnings(check: Iterator[Finding]) -> Iterator[Finding]:
    """Yield a check's findings, and turn its failure into a warning, because that must not keep a job from
    starting.
    """
    try:
        yield from check
    except (CwError, OSError) as error:
        why = error.message if isinstance(error, CwError) else str(error)
        yield not_checked(why)


def _check_criu() -> Iterator[Finding]:
    try:
        find_criu()
    except CwError as error:
        yield Finding("criu", Severity.REFUSAL, error.message, "; ".join(error.evidence), error.fix)
    except OSError as error:
        yield Finding("criu", Severity.REFUSAL, "criu can't be run", str(error), "run `cw-snapshot doctor`")
