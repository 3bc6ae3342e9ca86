"""What `test_start.py` shares with other tests."""

from __future__ import annotations

from cw_snapshot.snapshot.gpu.environment import for_snapshots
from cw_snapshot.snapshot.preflight.start import start_checks
from cw_snapshot.snapshot.preflight.start.facts import StartFacts

OF_THE_MACHINE = ("criu", "seccomp")


def codes(variables: str = "", *, with_gpu: bool = True, ordinary_user: bool = False) -> list[str]:
    given = dict(word.split("=", 1) for word in variables.split())
    start = StartFacts(given | for_snapshots("job", 0, given), with_gpu, ordinary_user=ordinary_user)
    return [found.code for found in start_checks.findings(start) if found.code not in OF_THE_MACHINE]
