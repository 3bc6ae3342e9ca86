"""Puts our hooks into a job's environment, and their files where containers see them.

A *hook* is our Python code that a rank loads through its PYTHONPATH. That of `--same-step` records each
training step in a journal (docs/internals/same-step.md). With `--mirror` it also copies the rank's state into
files in memory, the slots. That of `--between-steps` lets a take wait for the end of a step.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from cw_snapshot.coordinator.protocol.messages import mirror, quiesce, same_step
from cw_snapshot.same_step import waiting
from cw_snapshot.snapshot.files.library_builds import real_folder

_INSTALLED = Path(waiting.__file__).parent
_COPY = "same-step"
_MIRROR_VARIABLE = "CWSNAP_MIRROR"
_SAME_STEP_DEFAULTS = {
    waiting.WAIT_VARIABLE: "540",  # less than torch's timeout, so that the job reports the first error
    # With torch's default, its watchdog ends the process without an abort that we could delay.
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "1",
}


def with_hooks(
    base: Mapping[str, str], labels: Mapping[str, str], mounted: Path | None = None
) -> dict[str, str]:
    """Return a job's environment, with the hooks that its labels ask for first on its PYTHONPATH.

    :param mounted: where the job's container sees the folder of :func:`publish_hook`.
    """
    is_wanted = {
        same_step.LABEL: same_step.wants_same_step(labels),
        quiesce.BETWEEN_STEPS_LABEL: quiesce.wants_between_steps(labels),
    }
    if not any(is_wanted.values()):
        return dict(base)

    environment = dict(_SAME_STEP_DEFAULTS) if is_wanted[same_step.LABEL] else {}
    environment.update(base)
    # Only the labels may turn the mirror on. A stray variable would have the ranks wait for slots that never
    # come, and accept sharded state that nothing protects.
    environment.pop(_MIRROR_VARIABLE, None)
    if mirror.mirror_budget(labels):
        environment[_MIRROR_VARIABLE] = "1"
    environment["CWSNAP_HOOKS"] = ",".join(hook for hook in is_wanted if is_wanted[hook])

    hook_folder = mounted / _COPY if mounted else _INSTALLED
    python_path = [str(hook_folder / "site"), base.get("PYTHONPATH")]
    environment["PYTHONPATH"] = ":".join(filter(None, python_path))
    return environment


def zone_variables(labels: Mapping[str, str], zone: str) -> dict[str, str]:
    """Return the variable by which a job with a mirror keeps the copies of its journals in other zones."""
    return {"CWSNAP_ZONE": zone} if zone and mirror.mirror_budget(labels) else {}


def publish_hook(folder: Path) -> None:
    """Copy the hook into the folder that containers mount. A rank loads all of it together with torch, so an
    upgrade can replace it under running jobs, and snapshots don't need it.
    """
    _copy_sources(_INSTALLED, folder / _COPY)


def has_published_hook(folder: Path) -> bool:
    return all((folder / _COPY / file.relative_to(_INSTALLED)).exists() for file in _INSTALLED.rglob("*.py"))


def _copy_sources(source: Path, target: Path) -> None:
    with real_folder(target) as real_target:  # a container with a writable mount could plant links
        for entry in source.iterdir():
            if entry.suffix == ".py":
                # The agent and the driver of wrapped pods may start at the same time.
                temporary = real_target / f".{entry.name}.{os.getpid()}.new"
                temporary.unlink(missing_ok=True)
                with temporary.open("xb") as file:
                    file.write(entry.read_bytes())
                    os.fchmod(file.fileno(), 0o644)
                temporary.replace(real_target / entry.name)
            elif any(entry.glob("*.py")):
                _copy_sources(entry, real_target / entry.name)
