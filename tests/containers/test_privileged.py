"""Privileged containers need no trust, and nobody gains a right through their snapshots."""

from __future__ import annotations

import pytest

from cw_snapshot.snapshot.runtimes import lookup
from tests.support.containers.entering import PAIR, WAITS, counts, into, refused, save, start

pytestmark = pytest.mark.root
PRIVILEGED = ["--privileged"]
ALL_BUT_DEVICES = ["--cap-add=SYS_ADMIN,SYS_PTRACE", "--security-opt=unmask=ALL"]
"""A pod can get as much without `privileged`."""


def test_its_job_goes_only_into_another_with_its_owners_rights(engine, podman, lasting):
    folder = lasting / "closed"
    folder.mkdir(mode=0o755)
    (folder / "data").write_text("data")
    (folder / "data").chmod(0o644)
    lasting.chmod(0o755)

    def run(command, options):
        return start(podman, command, f"{lasting}:/data", user=1000, options=options)

    # It has no capabilities, so only the rule about privileged containers keeps it out of another.
    save(engine, run(["sh", "-c", f"exec {' '.join(PAIR)} 7</data/closed/data"], PRIVILEGED))
    lookalike = run(WAITS, [*ALL_BUT_DEVICES, "--annotation=io.podman.annotations.privileged=TRUE"])
    refused(engine, [*into(lookalike), "--trust"], "the new container is not privileged")
    refused(engine, ["take", "--pid", str(lookalike.pid), "other"], "CAP_SYS_PTRACE")

    new = run(WAITS, PRIVILEGED)
    folder.chmod(0o700)
    refused(engine, into(new), "/data/closed/data")
    folder.chmod(0o755)
    engine.ok(*into(new))
    counts(new)


def test_no_other_job_goes_into_one(engine, containerd):
    save(engine, start(containerd, PAIR))
    box = start(containerd, WAITS, options=PRIVILEGED)
    assert lookup.of_pid(box.pid).privileged
    refused(engine, into(box), "the container is privileged")
