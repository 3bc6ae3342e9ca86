"""The VmFlags of a job's mappings: read before the pause, given to criu, and corrected from the shadow
afterwards.

criu needs the VmFlags of /proc/PID/smaps, which is slow to read because the kernel walks all page tables. So
we read them while the job runs, and hand them to criu as a table (native/criu_cow/dump/vmflags.h). A mapping
may change between that reading and the pause. The shadow has the flags of the stopped process, so after the
pause we read its smaps and correct criu's image to match. If the image can't be corrected, or the shadow
lacks a mapping's pages, the take fails.

    before the pause   inspect_mappings, write_table
    with GPUs          carry_over updates that reading cheaply, and guesses the flags of new mappings;
                       fork_has_copied tests the guess
    after the dump     patch_from_shadow; or patch_from_process, from the stopped process itself

The flags that decide something here are (proc(5)): `dc` don't copy on fork, `wf` wipe on fork, `ht` hugetlb,
`gd` grows down, `nr` no swap space reserved, and `mw` may be written.
"""

from __future__ import annotations

import mmap
import os
import struct
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.criu.images import Vma
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.pagemap import Pagemap
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE

_MAGIC = b"CWVFLG01"
_HEADER = struct.Struct("<8sII")  # magic, version, number of entries
_ENTRY = struct.Struct("<iIQQ104s")  # pid, padding, start, end, VmFlags with a final NUL
_LONGEST = 103

Flags = Mapping[tuple[int, int], str]
"""The VmFlags text of /proc/PID/smaps for each mapping of a process, by its start and end address."""

_MAP_FLAG = {"gd": 0x100, "nr": 0x4000, "ht": 0x40000}
"""The mmap flag that criu records for each of these VmFlags of /proc/PID/smaps (criu/proc_parse.c; the values
are from uapi/asm-generic/mman.h and mman-common.h).
"""
_MADVICE = {"dc": 10, "sr": 2, "rr": 1, "dd": 16, "mg": 12, "hg": 14, "nh": 15, "wf": 18}
"""The MADV_ number for each of the VmFlags of /proc/PID/smaps that criu restores with madvise(2). criu 4.1
does not record `wf`, but restores all that it finds in an image (criu/pie/restorer.c).
"""
_STOPPED_ONLY = {"dc", "wf", "ht"}
"""The VmFlags of mappings that must be read in the pause: don't copy on fork, wipe on fork, hugetlb."""
_MUST_AGREE = ("gd", "ht")
"""The VmFlags (grows down, hugetlb) that must not change between our reading before the pause and the dump.
criu dumps such mappings differently, so its images can't be corrected afterwards.
"""


class MappingChangedError(CwError):
    """A memory mapping of the job changed just before the pause, so the take could not copy that mapping
    correctly; the snapshot is lost, but the job keeps running.

    Fix: wait until the job has finished starting, then take again.
    """

    code = "mapping-changed"
    exit_code = ExitCode.LOST
    retry = Retry.AT_ONCE
    blames = Blame.JOB


def write_table(path: Path, processes: Mapping[int, Flags]) -> int:
    """Write the file from which our library in criu takes each mapping's VmFlags, so that criu need not read
    the slow /proc/PID/smaps in the pause. Returns a descriptor of it. The library reads the file only
    once criu has frozen the tree, so it may be written again until then.

    :param processes: VmFlags of each process, by its pid in its own namespace.
    """
    entries = [
        _ENTRY.pack(pid, 0, start, end, text.encode())
        for pid, flags in sorted(processes.items())
        for (start, end), text in sorted(flags.items())
        if len(text) <= _LONGEST
    ]
    path.touch(mode=0o600)
    path.write_bytes(_HEADER.pack(_MAGIC, 1, len(entries)) + b"".join(entries))
    return os.open(path, os.O_RDONLY | os.O_CLOEXEC)


@dataclass(frozen=True, slots=True)
class MappingInfo:
    """What is known of a process's mappings before it is stopped."""

    flags: Flags
    stopped_only: frozenset[tuple[int, int]]
    """The (start, end) of the mappings whose pages must be read during the pause and not from the shadow. A
    fork does not copy them (MADV_DONTFORK, MADV_WIPEONFORK), or the shadow loses them when the job writes to
    them (hugetlb).
    """
    files_written: frozenset[str]
    """The files that the process can change through a shared mapping."""
    mappings: Sequence[procfs.Mapping]
    guessed: frozenset[tuple[int, int]] = frozenset()
    """The private mappings whose flags were not read, but which we expect a fork to copy."""


def inspect_mappings(pid: int) -> MappingInfo:
    """Read the mappings of a running process. It is slow, because the kernel walks the page tables."""
    return _mapping_info(procfs.vm_flags(pid), procfs.mappings(pid))


def _mapping_info(
    flags: Flags, mappings: Sequence[procfs.Mapping], guessed: Iterable[tuple[int, int]] = ()
) -> MappingInfo:
    stopped_only = set()
    files = set()
    for mapping in mappings:
        text = flags.get((mapping.start, mapping.end), "")
        if mapping.private and _STOPPED_ONLY.intersection(text.split()):
            stopped_only.add((mapping.start, mapping.end))
        may_write_through = not mapping.private and "mw" in text
        if may_write_through and mapping.name.startswith("/"):
            files.add(mapping.name)
    return MappingInfo(flags, frozenset(stopped_only), frozenset(files), mappings, frozenset(guessed))


def _identity(mapping: procfs.Mapping) -> object:
    """Return what stays equal while a mapping lasts. The heap moves its end, and the stack its start."""
    if mapping.name == "[heap]":
        return mapping.name, mapping.start
    return (mapping.name, mapping.end) if mapping.name == "[stack]" else mapping


def carry_over(old_info: MappingInfo, mappings: Sequence[procfs.Mapping]) -> MappingInfo | None:
    """Return what an earlier reading says about a process's present mappings, without a walk of its page
    tables. Return None if a new mapping's flags can't be guessed.

    New anonymous memory, such as the GPU driver's copy, and new files in /dev/shm get no flags here. Our
    library in criu guesses theirs (native/criu_cow/dump/vmflags.c, plain_flags).
    """
    old_flags = {
        _identity(mapping): old_info.flags.get((mapping.start, mapping.end)) for mapping in old_info.mappings
    }
    flags = {}
    guessed = []
    for mapping in mappings:
        anonymous = not mapping.inode and (
            mapping.name in ("", "[heap]") or mapping.name.startswith("[anon:")
        )
        text = old_flags.get(_identity(mapping))
        if text is not None:
            flags[mapping.start, mapping.end] = text
        elif mapping.private and anonymous:
            guessed.append((mapping.start, mapping.end))
        elif mapping.perms == "rw-s" and mapping.name.startswith("/dev/shm/"):
            continue  # `guessed` lists only private mappings
        else:
            return None
    return _mapping_info(flags, mappings, guessed)


def fork_has_copied(pid: int, shadow: int, spans: Collection[tuple[int, int]]) -> bool:
    """Return whether the shadow of a stopped process has these mappings, and the first page of each if the
    process has it. That reveals MADV_DONTFORK, and mostly MADV_WIPEONFORK, without a walk of the page tables.
    """
    if not {(mapping.start, mapping.end) for mapping in procfs.mappings(shadow)}.issuperset(spans):
        return False
    with Pagemap(pid) as process_pagemap, Pagemap(shadow) as shadow_pagemap:
        first_pages = ((start, start + PAGE_SIZE) for start, _ in spans)
        return all(
            process_pagemap.private_pages(*page) == shadow_pagemap.private_pages(*page)
            for page in first_pages
        )


def _uncorrectable_differences(
    vma: Vma, flag_names: Collection[str], saved: Collection[tuple[int, int]]
) -> list[str]:
    """Return what no flag can correct in a mapping whose shadow has the VmFlags `flag_names`."""
    differences = []
    if "wf" in flag_names and (vma.start, vma.end) not in saved:
        differences.append("wiped in the copy")
    return differences + [f"{name} differs" for name in _disagreeing_flags(vma, flag_names)]


def _disagreeing_flags(vma: Vma, flag_names: Collection[str]) -> list[str]:
    """Return the flags of `_MUST_AGREE` that only one of criu's image and the VmFlags `flag_names` has."""
    return [name for name in _MUST_AGREE if (name in flag_names) != bool(vma.flags & _MAP_FLAG[name])]


def _has_other_bounds(start: int, end: int, mappings: Iterable[Vma]) -> bool:
    """Return whether the mapping that was at `start` to `end` has been split, merged or resized since."""
    overlapping = (vma for vma in mappings if vma.start < end and start < vma.end)
    return any((vma.start, vma.end) != (start, end) for vma in overlapping)


def _madvise_bits_of_shared(vma: Vma, shadow: Flags) -> int:
    """Return the madvise bits of a shared mapping, according to the shadow's VmFlags."""
    text = shadow.get((vma.start, vma.end))
    if text is None:  # a fork leaves out a shared mapping only for MADV_DONTFORK
        return vma.madv | (1 << _MADVICE["dc"])
    _flags, madv = _patched_flags(vma, set(text.split()))
    return madv


def patch_from_shadow(folder: Path, ns_pid: int, shadow: Flags, saved: Collection[tuple[int, int]]) -> None:
    """Correct the mapping flags in criu's image of a process, which were read before the pause, to the
    VmFlags that its shadow has.

    :param saved: the mappings whose pages were read while the process was stopped.
    :raises MappingChangedError: a difference can't be corrected.
    """
    path = folder / f"mm-{ns_pid}.img"
    (mm,) = images.load(path, "mm", "mm_entry")
    changed = False
    mappings = images.mappings_of(mm)
    differences = [
        f"pid {ns_pid} {start:x}-{end:x}: no longer one mapping"
        for start, end in saved
        if _has_other_bounds(start, end, mappings)
    ]
    for entry in mappings:
        vma = Vma(entry.start, entry.end, entry.prot, entry.flags, entry.status, entry.madv)
        # A shared mapping's pages are not read from the shadow, so only its madvise bits are corrected.
        if vma.status & (images.VMA_FILE_SHARED | images.VMA_ANON_SHARED):
            madv = _madvise_bits_of_shared(vma, shadow)
            entry.madv = madv
            changed |= madv != vma.madv
        # The rest concerns private mappings. The shadow must have each, unless its pages were read in the
        # pause.
        if not vma.is_stored:
            continue
        # criu moves the start of a stack down by its hidden guard page.
        text = shadow.get((vma.start, vma.end)) or shadow.get((vma.start + PAGE_SIZE, vma.end))
        # The page in which a shadow sleeps may lie where the fork has left a mapping out.
        if text and "ex" in text.split() and not vma.prot & mmap.PROT_EXEC:
            text = None
        if text is None and (vma.start, vma.end) in saved:
            continue
        if text is None:
            differences.append(f"pid {ns_pid} {vma.start:x}-{vma.end:x}: the forked copy lacks this mapping")
            continue
        flag_names = set(text.split())
        differences += [
            f"pid {ns_pid} {vma.start:x}-{vma.end:x}: {difference}"
            for difference in _uncorrectable_differences(vma, flag_names, saved)
        ]
        flags, madv = _patched_flags(vma, flag_names)
        if (flags, madv) != (vma.flags, vma.madv):
            entry.flags = flags
            entry.madv = madv
            changed = True
    if differences:
        raise MappingChangedError(evidence=differences)
    if changed:
        images.store(path, [mm])


def patch_from_process(folder: Path, ns_pid: int, foreseen: Flags, actual: Flags) -> None:
    """Correct the mapping flags in criu's image of a process, which were read before the pause, to the
    VmFlags of the stopped process itself. To be quick, it corrects only the mappings that are new or changed
    since that reading, and those with MADV_WIPEONFORK, which criu 4.1 does not record.

    :raises MappingChangedError: a difference can't be corrected.
    """
    # Keyed by the end address, because criu moves the start of a stack.
    flags_by_end = {
        end: text
        for (start, end), text in actual.items()
        if "wf" in text or foreseen.get((start, end)) != text
    }
    if not flags_by_end:
        return
    path = folder / f"mm-{ns_pid}.img"
    (mm,) = images.load(path, "mm", "mm_entry")
    for entry in images.mappings_of(mm):
        if entry.end not in flags_by_end:
            continue
        vma = Vma(entry.start, entry.end, entry.prot, entry.flags, entry.status, entry.madv)
        flag_names = set(flags_by_end[vma.end].split())
        if _disagreeing_flags(vma, flag_names):
            raise MappingChangedError(evidence=[f"pid {ns_pid} {vma.start:x}-{vma.end:x}"])
        entry.flags, entry.madv = _patched_flags(vma, flag_names)
    images.store(path, [mm])


def _patched_flags(vma: Vma, flag_names: set[str]) -> tuple[int, int]:
    """Return a mapping's mmap flags and madvise bits, corrected to match the VmFlags `flag_names`."""
    flags = vma.flags & ~_MAP_FLAG["nr"]
    if "nr" in flag_names:
        flags |= _MAP_FLAG["nr"]
    madv = vma.madv
    for name, number in _MADVICE.items():
        if name in flag_names:
            madv |= 1 << number
        else:
            madv &= ~(1 << number)
    return flags, madv
