"""Checks for NCCL environment variables with which the communicators that a take destroys and recreates would
work differently afterwards.

There are three findings:

- `nccl-environment`: the new communicators would fail, or mix up their data.
- `nccl-plugin`: NCCL would lose its net plugin, the library through which it uses the network.
- `nccl-connect`: the new communicators would connect lazily, in the job's first calls.

The input is each rank's *status*: the report of libcwnccl.so, our wrapper of NCCL, which runs inside the rank
(snapshot/gpu/nccl/status.py). Its `settings` are the variables as NCCL has read them, and its `release` is
NCCL's version.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import PurePosixPath

from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.gpu.environment import settings_that_break_restore, settings_that_lose_job
from cw_snapshot.snapshot.gpu.nccl.status import NcclStatus
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.deleted_names import original_path

_FORGETS_ITS_PLUGIN = range(22700, 23003)
"""The NCCL versions, numbered as by ncclGetVersion, in which a job can lose its net plugin in a take. They
unload the plugin when the last communicator is destroyed, and afterwards look only for libnccl-net.so
(plugin/net.cc). Tuner and profiler plugins are not affected: NCCL reads their variables again.
"""
_UNLOADS_BY_DEFAULT_SINCE = 22800
"""From this version on, NCCL unloads its plugin even if NCCL_NET_PLUGIN_REF_COUNT is unset."""
_DEFAULT_PLUGIN = "libnccl-net.so"
_POSITIVE = re.compile(r"\s*\+?(0x)?0*[1-9]")
"""Matches the start of a value that NCCL reads as greater than 0 (strtoll(3))."""


def findings(statuses: Sequence[NcclStatus]) -> Iterator[Finding]:
    """Yield the findings about the running ranks that have reported these statuses."""
    for status in statuses:
        who = f"pid {status['pid']}"
        settings = status["settings"]
        if status["comms"]:
            yield from check_environment(settings, f"{who} ")
        with suppress(procfs.ProcessGoneError):
            plugin = _lost_plugin(status, settings)
            if plugin:
                yield Finding(
                    "nccl-plugin",
                    Severity.REFUSAL,
                    "this NCCL release unloads its net plugin when the last communicator is destroyed: "
                    "after a take the job would fail, or go on over another network",
                    f"{who} {plugin[:100]}",
                    "start the job again with NCCL_NET_PLUGIN_REF_COUNT=1, or with NCCL 2.30.3 or newer. "
                    "`--gpu` sets that variable unless you have set it",
                )
        has_peers = any(comm["size"] > 1 for comm in status["comms"])
        why = _why_connects_lazily(status, settings) if has_peers else ""
        if why:
            yield Finding(
                "nccl-connect",
                Severity.WARNING,
                "after a take NCCL connects ranks only in their first calls, which then block. So the "
                "pause is longer than reported, and ranks that also wait for each other in other ways may "
                "hang",
                f"{who} {why}",
                "start the job with this version's `--gpu`, which sets NCCL_RUNTIME_CONNECT=0 unless you "
                "have set it",
            )


def check_environment(environment: Mapping[str, str], who: str = "") -> Iterator[Finding]:
    """Yield a finding if NCCL's variables would break the communicators that a take or restore recreates.

    :param who: begins the evidence.
    """
    fix = "leave that variable unset, also in the job's script and in nccl.conf, so that --gpu sets it"
    losing = settings_that_lose_job(environment)
    wrong = settings_that_break_restore(environment)
    if losing:
        what = "NCCL could not recreate its communicators after a take, which would lose the job"
        yield Finding("nccl-environment", Severity.REFUSAL, what, who + ", ".join(losing), fix)
    elif wrong:
        what = "after a restore, NCCL may mix up its data"
        yield Finding("nccl-environment", Severity.WARNING, what, who + ", ".join(wrong), fix)


def start_findings(environment: Mapping[str, str]) -> Iterator[Finding]:
    """Warn about NCCL settings when a job starts. NCCL is not loaded yet, so its version is unknown."""
    name = "NCCL_NET_PLUGIN_REF_COUNT"
    plugins = _plugin_names(environment.get("NCCL_NET_PLUGIN", ""))
    if plugins and not _POSITIVE.match(environment.get(name, "")):
        what = (
            "NCCL 2.28 and 2.29 would forget the job's net plugin in a take, so with these releases every "
            "take is refused"
        )
        evidence = f"{name} is {environment.get(name, '')[:20] or 'unset'}"
        yield Finding("nccl-plugin", Severity.WARNING, what, evidence, f"start the job with {name}=1")


def _why_connects_lazily(status: NcclStatus, settings: Mapping[str, str]) -> str:
    """Return why a rank's recreated communicators would connect only in their first calls; else ""."""
    repeats_collectives = "simulates" in status
    if repeats_collectives:
        return ""
    # NCCL connects lazily unless this variable turns that off.
    setting = settings.get("NCCL_RUNTIME_CONNECT", "")
    return (
        f"NCCL_RUNTIME_CONNECT is {setting[:20] or 'unset'}"
        if not setting or _POSITIVE.match(setting)
        else ""
    )


def _lost_plugin(status: NcclStatus, settings: Mapping[str, str]) -> str:
    """Return the path of a process's NCCL net plugin if NCCL would unload it when a take destroys the
    communicators, and not find it again; else "".
    """
    ref_count = settings.get("NCCL_NET_PLUGIN_REF_COUNT", "")
    # With a positive count, NCCL never unloads the plugin.
    if _POSITIVE.match(ref_count):
        return ""
    files = [
        PurePosixPath(original_path(mapping.name))
        for mapping in procfs.mappings(status["pid"])
        if mapping.inode
    ]
    plugin = _named_plugin(files, settings.get("NCCL_NET_PLUGIN", ""))
    if not plugin:
        return ""

    nccl_version = status["release"]
    if not nccl_version:  # an unknown version may be one that forgets its plugin
        return plugin
    # A positive count has returned above, so a count that is set allows NCCL to unload the plugin.
    user_allows_unloading = ref_count != ""
    unloads = user_allows_unloading or nccl_version >= _UNLOADS_BY_DEFAULT_SINCE
    return plugin if unloads and nccl_version in _FORGETS_ITS_PLUGIN else ""


def _plugin_names(variable: str) -> list[str]:
    """Return the file names of the plugins in a value of NCCL_NET_PLUGIN, except the default libnccl-net.so.
    Some NCCL versions don't find the others again after a take has destroyed the communicators.
    """
    entries = (name for name in variable.split(",") if name.lower() not in ("", "none", _DEFAULT_PLUGIN))
    return [PurePosixPath(name).name for name in entries]


def _named_plugin(files: Collection[PurePosixPath], variable: str) -> str:
    """Return the path of the net plugin among a process's mapped `files`, if NCCL_NET_PLUGIN (`variable`)
    names another than the default one; else "".
    """
    names = _plugin_names(variable)
    if not names:
        return ""
    for path in files:
        if path.name.startswith(("libnccl-net", *names)):
            return str(path)
    return ""
