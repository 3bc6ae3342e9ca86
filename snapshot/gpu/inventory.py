"""This machine's GPUs and their memory, from nvidia-smi or, if that is missing or a job is paused, NVML.

Both run in a separate process because the driver may hang. Each GPU is judged by itself, so that a failed one
hides no other.

If nvidia-smi fails as a whole, each GPU is queried by its index. An unhealthy GPU stays in the list, because
the driver wants a replacement for it. Its UUID comes from /proc/driver/nvidia if need be, and its model from
its neighbours.
"""

from __future__ import annotations

import os
import re
import select
import shutil
import subprocess
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import TypeVar

from cw_snapshot._system.launcher import NULL, PIPE, HelperMode, HelperProcess, bare_python
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.gpu import nvml_queries

_Row = TypeVar("_Row")

DRIVER = Path("/proc/driver/nvidia/gpus")
"""The NVIDIA driver's folder in /proc, which has a sub-folder for each GPU, named by its PCI address."""
_MODULE_VERSION = Path("/sys/module/nvidia/version")
_FIELDS = "uuid,name,memory.total,memory.used,memory.free,mig.mode.current"
_NVML = bare_python(nvml_queries.__file__)
_NOT_FOUND = 6
"""nvidia-smi's exit status for a GPU that does not exist (its manual, RETURN VALUE)."""
_MOST_GPUS = 16
"""How many GPUs are asked one by one where the driver's folder in /proc is hidden."""
_LIMIT = timedelta(seconds=60)
"""The time limit for asking the driver about the GPUs and their memory. Without persistence mode, it has to
start for each query.
"""
_RUNNING_LIMIT = timedelta(seconds=10)
"""The same for an NVML that has started already."""


class NoInventoryError(CwError):
    """The GPUs and their free memory can't be queried: {why}.

    Fix: `nvidia-smi` must work for the caller; if it reports failed GPUs, reset them or reboot the node.
    Where there is no `nvidia-smi`, the driver's libnvidia-ml.so.1 must be on the library path.
    """

    code = "no-inventory"
    exit_code = ExitCode.REFUSED


@dataclass(frozen=True, slots=True)
class GpuDevice:
    """One GPU of this machine. Memory sizes are in bytes."""

    uuid: str
    name: str
    total: int
    used: int
    free: int
    mig: bool = False
    """The GPU is partitioned, so the driver can't checkpoint processes on it."""
    pids: frozenset[int] | None = None
    """The pids of the job's processes that have memory on this GPU. None until job_memory.py sets
    it, or if the driver does not report them.
    """
    shared: bool = False
    """Whether processes outside the job have memory on this GPU; `used` then counts only the job's. Set by
    job_memory.py.
    """
    failure: str = ""
    """What the driver says in place of the GPU's memory; empty for a healthy GPU. An unhealthy one has no
    memory used or free, and its `uuid` is empty if nothing tells it.
    """

    def describe_failure(self) -> str:
        """Return a line for an error message about an unhealthy GPU."""
        return f"{self.uuid or 'a GPU'} is unhealthy: {self.failure}"


@dataclass(frozen=True, slots=True)
class GpuContext:
    """The memory that one process has on one GPU."""

    uuid: str
    pid: int
    used: int | None
    """The bytes of memory that the process has on the GPU; None if the driver does not report them."""


def _unhealthy_gpu(failure: str, *, uuid: str = "", name: str = "", mig: bool = False) -> GpuDevice:
    return GpuDevice(uuid, name, total=0, used=0, free=0, mig=mig, failure=failure)


def parse(text: str) -> list[GpuDevice]:
    """Parse the output of `nvidia-smi --query-gpu`, whose sizes are in MiB. A GPU with words in place of a
    size, such as `[GPU requires reset]`, is unhealthy.

    :raises ValueError: the lines have another format.
    """
    gpus = []
    for line in text.splitlines():
        uuid, name, total, used, free, mig = (word.strip() for word in line.split(","))
        complaints = [size for size in (total, used, free) if not size.isdecimal()]
        if complaints:
            uuid = uuid if uuid.startswith("GPU-") else ""
            failure = complaints[0] or "no answer"
            gpus.append(_unhealthy_gpu(failure, uuid=uuid, name=name, mig=mig == "Enabled"))
        else:
            total_bytes, used_bytes, free_bytes = (int(size) << 20 for size in (total, used, free))
            gpus.append(GpuDevice(uuid, name, total_bytes, used_bytes, free_bytes, mig == "Enabled"))
    return gpus


def parse_contexts(text: str) -> list[GpuContext]:
    """Parse the output of `nvidia-smi --query-compute-apps`, whose sizes are in MiB.

    :raises ValueError: the lines have another format.
    """
    parsed_contexts = []
    for line in text.splitlines():
        uuid, pid, used = (word.strip() for word in line.split(","))
        parsed_contexts.append(GpuContext(uuid, int(pid), int(used) << 20 if used.isdecimal() else None))
    return parsed_contexts


def _rows(parser: Callable[[str], list[_Row]], text: str) -> list[_Row]:
    """Parse those lines that are rows. nvidia-smi prints its errors between them."""
    rows = []
    for line in text.splitlines():
        with suppress(ValueError):
            rows += parser(line)
    return rows


def _query(query: str, for_nvml: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Run nvidia-smi with `query` and `options`. If it is missing, send `for_nvml` to nvml_queries.py."""
    smi = ["nvidia-smi", query, "--format=csv,noheader,nounits", *options]
    try:
        return subprocess.run(
            smi if shutil.which("nvidia-smi") else _NVML,
            input=for_nvml,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
            timeout=_LIMIT.total_seconds(),
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise NoInventoryError(why=str(error)) from error


def _query_each(query: str) -> list[subprocess.CompletedProcess[str]]:
    """Ask nvidia-smi about each GPU by its index. With one GPU off the bus, it may refuse to list any."""
    if not shutil.which("nvidia-smi"):  # nvml_queries.py goes on after a failed GPU
        return []
    count = len(list(DRIVER.glob("*"))) or _MOST_GPUS
    with ThreadPoolExecutor(count) as pool:
        answers = list(pool.map(lambda index: _query(query, "", "-i", str(index)), range(count)))
    while answers and answers[-1].returncode == _NOT_FOUND:  # a container sees fewer than /proc lists
        answers.pop()
    return answers


def _complaint(answer: subprocess.CompletedProcess[str]) -> str:
    return (answer.stdout + answer.stderr).strip() or f"exit {answer.returncode}"


def descriptions(driver: Path) -> list[str]:
    """Return what the driver's folder in /proc says of each GPU, in the order of their PCI addresses."""
    texts = []
    for path in sorted(driver.glob("*/information")):
        with suppress(OSError):  # a GPU that has fallen off the bus
            texts.append(path.read_text(errors="replace"))
    return texts


def _identify_unhealthy(gpus: Sequence[GpuDevice]) -> list[GpuDevice]:
    """Return the GPUs with the UUID, model and size that unhealthy ones no longer report. A restore on other
    GPUs must name a replacement for them too, even if the job left them idle.
    """
    if not any(gpu.failure for gpu in gpus):
        return list(gpus)
    listed = re.findall(r"^GPU UUID:[ \t]*(GPU-[0-9a-f-]+)$", "\n".join(descriptions(DRIVER)), re.MULTILINE)
    unclaimed = [uuid for uuid in listed if uuid not in {gpu.uuid for gpu in gpus}]
    if len(unclaimed) != sum(not gpu.uuid for gpu in gpus):  # some are other containers', or unreadable
        unclaimed = []
    healthy = [gpu for gpu in gpus if not gpu.failure]
    identified = []
    for gpu in gpus:
        uuid = gpu.uuid
        if not uuid and unclaimed:
            uuid = unclaimed.pop(0)
        nameless = not gpu.name or gpu.name.startswith("[")  # such as "[N/A]"
        same_model = [other for other in healthy if nameless or other.name == gpu.name]
        model = same_model[0] if gpu.failure and same_model else gpu
        identified.append(replace(gpu, uuid=uuid, name=model.name, total=model.total))
    return identified


def read() -> list[GpuDevice]:
    """Return all GPUs that we may open, unhealthy ones too, in the order of their PCI addresses.

    :raises NoInventoryError: no GPU can be queried.
    """
    query = f"--query-gpu={_FIELDS}"
    answer_for_all = _query(query, "gpus")
    if answer_for_all.returncode == 0:
        with suppress(ValueError):
            return _identify_unhealthy(parse(answer_for_all.stdout.removesuffix("\n\n")))

    # That query has failed, so collect what each GPU reports by itself.
    gpus: list[GpuDevice] = []
    for answer in [*_query_each(query), answer_for_all]:
        rows = _rows(parse, answer.stdout)
        gpus += [row for row in rows if row.uuid and row.uuid not in {gpu.uuid for gpu in gpus}]
        # A GPU whose own query gives no UUID stays in the list, as an unhealthy one.
        if answer is not answer_for_all and not any(row.uuid for row in rows):
            gpus.append(_unhealthy_gpu(_complaint(answer).splitlines()[0]))
    if not any(gpu.uuid for gpu in gpus):
        raise NoInventoryError(why=_complaint(answer_for_all))
    return _identify_unhealthy(gpus)


def contexts() -> list[GpuContext]:
    """Return the processes that have memory on the GPUs; empty if the driver does not report them. Those on
    an unhealthy GPU may be missing.
    """
    query = "--query-compute-apps=gpu_uuid,pid,used_memory"
    try:
        answer_for_all = _query(query, "processes")
        answers = [answer_for_all]
        if answer_for_all.returncode != 0:
            answers += _query_each(query)
    except NoInventoryError:
        return []
    by_gpu_and_pid: dict[tuple[str, int], GpuContext] = {}
    for answer in answers:
        by_gpu_and_pid |= {
            (context.uuid, context.pid): context for context in _rows(parse_contexts, answer.stdout)
        }
    return list(by_gpu_and_pid.values())


def links(uuids: Sequence[str]) -> dict[str, str]:
    """Return how each two of these GPUs reach each other, such as `NVLink`. A key is both UUIDs with a space
    between. Pairs that NVML does not tell are missing.
    """
    return dict(re.findall(r"^(\S+ \S+), (.+)$", _ask_nvml(f"links {' '.join(uuids)}"), re.MULTILINE))


def nvlink_domain() -> str:
    """Return this node's domain of multi-node NVLink; empty if it has none, or if NVML does not tell."""
    return "+".join(sorted(set(_ask_nvml("domains").split())))


def _ask_nvml(query: str) -> str:
    with suppress(OSError, subprocess.SubprocessError):
        helper = HelperProcess("NVML query", _NVML, stdio=(PIPE, PIPE, NULL))
        answer = helper.finish(query.encode(), _LIMIT.total_seconds())
        if answer.returncode == 0:
            return answer.stdout.decode(errors="replace")
    return ""


def driver_version() -> str:
    """Return the version of NVIDIA's driver.

    :raises NoInventoryError: the driver does not tell it.
    """
    with suppress(OSError):  # this works with a GPU off the bus too
        return _MODULE_VERSION.read_text().strip()
    answer = _query("--query-gpu=driver_version", "driver")
    if answer.returncode or not answer.stdout.strip():
        raise NoInventoryError(why=_complaint(answer))
    return answer.stdout.split()[0].rstrip(",")


def pci_addresses() -> dict[str, str]:
    """Return the PCI address of each GPU that the driver's folder in /proc shows, by UUID."""
    pattern = r"^GPU UUID:\s*(\S+)$.*^Bus Location:\s*(\S+)$"
    matches = (re.search(pattern, text, re.MULTILINE | re.DOTALL) for text in descriptions(DRIVER))
    return {match[1]: match[2] for match in matches if match}


class OpenNvmlInventory:
    """Reads the GPUs while a job is paused, from an NVML that was started before: each run of nvidia-smi
    would initialize NVML anew. If NVML is missing, fails or hangs, nvidia-smi is asked after all, so no check
    is left out.
    """

    def __init__(self) -> None:
        self._process: HelperProcess | None = None

    def start(self) -> None:
        """Start NVML, and wait until it answers. Its process ends with ours, or at :meth:`close`."""
        with suppress(OSError):
            self._process = HelperProcess("NVML session", _NVML, HelperMode.SESSION, stdio=(PIPE, PIPE, NULL))
        self._ask("gpus", _LIMIT)

    def _ask(self, query: str, limit: timedelta) -> str | None:
        """Return NVML's rows; None if it gives no answer."""
        # The process is put back only after a whole answer. Otherwise the next query could read the answer to
        # an interrupted one.
        process = self._process
        self._process = None
        if process is None:
            return None
        answer = b""
        poll = select.poll()
        poll.register(process.stdout, select.POLLIN)
        try:
            process.send(f"{query}\n".encode())
            while poll.poll(limit.total_seconds() * 1000):
                chunk = os.read(process.stdout.fileno(), 1 << 16)
                if not chunk:
                    break
                answer += chunk
                # An empty line ends the answer.
                if answer == b"\n" or answer.endswith(b"\n\n"):
                    self._process = process
                    return answer.decode(errors="replace")
            return None
        finally:
            if self._process is None:
                _end(process)

    def read(self) -> list[GpuDevice]:
        """Return what :func:`read` does."""
        gpus = _rows(parse, self._ask("gpus", _RUNNING_LIMIT) or "")
        usable = any(gpu.uuid.startswith("GPU-") and not gpu.failure for gpu in gpus)
        return _identify_unhealthy(gpus) if usable else read()

    def contexts(self) -> list[GpuContext]:
        """Return what :func:`contexts` does."""
        rows = self._ask("processes", _RUNNING_LIMIT)
        return contexts() if rows is None else _rows(parse_contexts, rows)

    def close(self) -> None:
        process = self._process
        self._process = None
        if process is not None:
            _end(process)


def _end(process: HelperProcess) -> None:
    """Kill a process, and reap it in the background: it may hang in the driver."""
    process.kill()
    process.reap_in_background()
