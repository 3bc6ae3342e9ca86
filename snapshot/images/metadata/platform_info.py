"""Describing the machine of a take (kernel, CPU, criu, container), and checking that another can restore the
snapshot.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Collection, Iterator
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.containers import namespaces
from cw_snapshot.snapshot.criu.binary import Criu
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import architecture, procfs

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import PlatformJson

CAP_SYS_TIME = 25
"""The number of the capability that setting the clocks of a time namespace needs (linux/capability.h)."""
IGNORED_FLAGS_CODE = "cpu-flags-ignored"

_INSTRUCTION_PREFIXES = (
    "3dnow",
    "abm",
    "adx",
    "aes",
    "amx",
    "apx",
    "avx",
    "bmi",
    "cldemote",
    "clflush",
    "clwb",
    "clzero",
    "cx16",
    "enqcmd",
    "erms",
    "f16c",
    "fma",
    "fsgsbase",
    "fsrm",
    "gfni",
    "movbe",
    "movdir",
    "ospke",
    "pclmulqdq",
    "pku",
    "pni",
    "popcnt",
    "rdpid",
    "rdrand",
    "rdseed",
    "rtm",
    "serialize",
    "sha",
    "sse",
    "ssse",
    "tbm",
    "vaes",
    "vpclmulqdq",
    "waitpkg",
    "xop",
    "xsave",
)
"""The prefixes of the flags in /proc/cpuinfo that name CPU instructions which a job may use, so that a
restore needs them too (arch/x86 cpufeatures.h). The other flags describe the kernel, bugs and virtualisation.
"""
HARMLESS_FLAGS = {
    "3dnowprefetch": "PREFETCHW is a hint, which other 64-bit processors skip",
    "cldemote": "a hint, which other processors skip",
    "clzero": "only AMD has it, and no compiler or library emits it by itself",
    "erms": "only says that REP MOVSB is fast; every processor has that instruction",
    "fsrm": "only says that a short REP MOVSB is fast",
    "rtm_always_abort": "says that transactions are turned off, and names no instruction",
    "xsaveerptr": "describes what XSAVE stores, and names no instruction",
    "xsaves": "only the kernel may execute it",
}
"""The flags with those prefixes that a node may lack, each with the reason. docs/reference/platforms.md lists
them. `rtm` and `rdseed` are not here: glibc and libstdc++ choose code by them.
"""


@cache
def cpu_instructions() -> frozenset[str]:
    return instructions_in(Path("/proc/cpuinfo").read_text())


def instructions_in(cpuinfo: str) -> frozenset[str]:
    for line in cpuinfo.splitlines():
        if line.startswith("Features"):  # aarch64 lists only what programs see (elf_hwcaps.rst)
            return frozenset(line.partition(":")[2].split()) - {"evtstrm", "ssbs"}  # a timer, a mitigation
        if line.startswith("flags"):
            flags = line.partition(":")[2].split()
            return frozenset(flag for flag in flags if flag.startswith(_INSTRUCTION_PREFIXES))
    return frozenset()


def describe_machine(criu: Criu) -> PlatformJson:
    """Return the description of this machine that a snapshot stores."""
    description: PlatformJson = {
        "node": platform.node(),
        "kernel": os.uname().release,
        "machine": platform.machine(),
        "instructions": sorted(cpu_instructions()),
        "criu": criu.version_text,
    }
    if namespaces.running_in_container():
        description["container"] = namespaces.root_identity()
    if architecture.ARM:
        description["page_size"] = str(procfs.PAGE_SIZE)
        description["sve_bits"] = str(architecture.sve_bits())
    return description


def page_size(recorded: PlatformJson) -> str:
    """Return the page size in bytes of the machine that a snapshot was taken on. Snapshots from x86_64 don't
    record it, since it is always 4096 there.
    """
    return str(recorded.get("page_size", 4096))


def check_seccomp() -> Iterator[Finding]:
    """Yield a refusal if cw-snapshot itself runs under a seccomp filter.

    criu and our code that forks the shadows must suspend the job's seccomp filters with ptrace. They would
    inherit this process's filter, and the kernel forbids that to a tracer with any filter, even one that
    allows everything (kernel/ptrace.c, check_ptrace_options).
    """
    mode = procfs.status(os.getpid()).get("Seccomp", "0")
    if mode != "0":
        yield Finding(
            "seccomp",
            Severity.REFUSAL,
            "cw-snapshot runs under a seccomp filter, "
            "so the kernel won't let cw-snapshot dump a job's processes",
            f"/proc/{os.getpid()}/status Seccomp: {mode}",
            "run cw-snapshot without a seccomp filter (Docker, podman: --security-opt seccomp=unconfined; "
            "Kubernetes: "
            "seccompProfile Unconfined; systemd: no SystemCallFilter= or setting that implies a filter)",
        )


def _check_clocks() -> Iterator[Finding]:
    """Yield a refusal if criu would lack CAP_SYS_TIME, which the offsets of the job's new time namespace need
    (time_namespaces(7)).
    """
    status = procfs.status(os.getpid())
    # A program that root starts gets the bounding and the inheritable set (capabilities(7)).
    criu_capabilities = int(status["CapBnd"], 16) | int(status["CapInh"], 16)
    if Path("/proc/self/ns/time").exists() and not criu_capabilities & (1 << CAP_SYS_TIME):
        yield Finding(
            "cap-sys-time",
            Severity.REFUSAL,
            "CAP_SYS_TIME is missing: a restore needs it to set the job's clocks",
            f"/proc/{os.getpid()}/status CapBnd: {status['CapBnd']}",
            "grant CAP_SYS_TIME (systemd: CapabilityBoundingSet=, containers: capabilities.add)",
        )


def _check_container(recorded: PlatformJson) -> Iterator[Finding]:
    # Older snapshots don't record a container. And a sandbox that had this same root folder had no files of
    # its own, so its job may run here.
    ran_in_other_root = recorded.get("container") not in (None, namespaces.root_identity())
    if ran_in_other_root and not namespaces.running_in_container():
        yield Finding(
            "container",
            Severity.REFUSAL,
            "the job ran in a container; here the job would see the host's files, "
            "and run without the container's limits",
            f"taken in {recorded.get('node', 'a container')}",
            f"restore the job inside a container of the same image, with {namespaces.REQUIRED_PRIVILEGES}",
        )


def _check_processor(
    recorded: PlatformJson, here: PlatformJson, ignored: Collection[str]
) -> Iterator[Finding]:
    def refusal(code: str, what: str, evidence: str = "") -> Finding:
        return Finding(code, Severity.REFUSAL, what, evidence, "restore on a node of the same kind")

    if recorded["machine"] != here["machine"]:
        yield refusal(
            "machine", f"the snapshot was taken on {recorded['machine']}, this is {here['machine']}"
        )
        return
    if page_size(recorded) != page_size(here):
        evidence = f"{page_size(recorded)} bytes at the take, {page_size(here)} here"
        yield refusal("page-size", "this kernel's page size differs from the snapshot's", evidence)
    absent_flags = set(recorded["instructions"]) - set(here["instructions"]) - HARMLESS_FLAGS.keys()
    accepted = sorted(absent_flags.intersection(ignored))
    if accepted:
        what = (
            "this processor lacks instructions that the setting `ignore_cpu_flags` lists; "
            "if the job uses them, it dies of SIGILL"
        )
        yield Finding(IGNORED_FLAGS_CODE, Severity.WARNING, what, " ".join(accepted))
    missing = sorted(absent_flags.difference(ignored))
    if missing:
        what = "this processor lacks instructions that the job may use; the job would die of SIGILL"
        fix = (
            "restore on a node of the same kind. To restore anyway, "
            "and risk a SIGILL at once or hours later, give this node "
            f"the setting `ignore_cpu_flags: {','.join(missing)}`. "
            "docs/reference/platforms.md says how to start jobs for nodes with different CPUs"
        )
        yield Finding("cpu-features", Severity.REFUSAL, what, " ".join(missing), fix)
    elif recorded.get("sve_bits", "0") not in ("0", here.get("sve_bits")):
        evidence = f"{recorded['sve_bits']} bits at the take, {here.get('sve_bits', 0)} here"
        yield refusal(
            "cpu-features", "this processor's SVE vectors have another length than at the take", evidence
        )
    elif "paca" in set(here["instructions"]) - set(recorded["instructions"]):
        what = (
            "this processor authenticates return addresses, "
            "and the return addresses on the job's stacks are unsigned"
        )
        yield refusal("cpu-features", what, "paca")


def check_compatibility(
    recorded: PlatformJson, criu: Criu, ignored_flags: Collection[str] = ()
) -> list[Finding]:
    """Return the refusals that keep a snapshot from being restored on this machine, such as missing CPU
    instructions or an older criu. `recorded` describes the machine on which it was taken.

    :param ignored_flags: processor flags whose lack is only a warning.
    """
    differences = compare_machines(recorded, describe_machine(criu), ignored_flags)
    return [*_check_container(recorded), *_check_clocks(), *differences]


def compare_machines(
    recorded: PlatformJson, here: PlatformJson, ignored_flags: Collection[str] = ()
) -> list[Finding]:
    """Return those findings of :func:`check_compatibility` that follow from a machine's description."""
    findings = list(_check_processor(recorded, here, ignored_flags))
    snapshot_version = tuple(int(part) for part in recorded["criu"].split("."))
    version_here = tuple(int(part) for part in here["criu"].split("."))
    # criu reads the images of older releases, but silently misreads those of newer ones: 4.1 finds no page in
    # the pagemaps of 4.2 (images/pagemap.proto, nr_pages) and forgets guards.
    if snapshot_version[:2] > version_here[:2]:
        findings.append(
            Finding(
                "criu-older",
                Severity.REFUSAL,
                "the snapshot was made by a newer criu, whose images this node's criu can't read",
                f"made by criu {recorded['criu']}, this is {here['criu']}",
                f"install criu {'.'.join(map(str, snapshot_version[:2]))} or newer",
            )
        )
    return findings
