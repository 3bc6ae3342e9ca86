"""Measures how many one-line faults the unit tests catch: docs/internals/simulation.md."""

from pathlib import Path

PROJECT = Path(__file__).parents[3]
_SOURCES = (
    # The recovery.
    "recovery/decision.py",
    "recovery/driver.py",
    "recovery/recover.py",
    "recovery/failure_detector.py",
    "recovery/fallback.py",
    "recovery/lineage.py",
    "recovery/snapshot_choice.py",
    "recovery/container_rollback.py",
    "recovery/command/*.py",
    "cluster/loss/*.py",
    # The policy's healing.
    "policy/healing/*.py",
    # The order of a take, restore and migration.
    "protocol/barrier.py",
    "operations/phase_driver.py",
    "operations/take.py",
    "operations/commits/building.py",
    "operations/commits/previous.py",
    "operations/restore.py",
    "operations/incarnations.py",
    "operations/migration/commit.py",
    "operations/migration/evacuate.py",
    "cluster/interrupted_migration.py",
    "node/phases/migration/commit.py",
)


def source_files() -> list[str]:
    """Return the files that are mutated, relative to the project."""
    paths = (path for pattern in _SOURCES for path in (PROJECT / "coordinator").glob(pattern))
    return sorted(str(path.relative_to(PROJECT)) for path in paths)
