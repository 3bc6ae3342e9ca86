"""Settings: /etc/cw-snapshot/config.yaml, then CW_SNAPSHOT_* variables, then flags.

Secrets never come from argv. Every command reads the settings, so they are a plain dataclass, which is quick
to import.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypedDict

from cw_snapshot._system.given_path import given_path
from cw_snapshot.coordinator.config.input_files import SETTINGS, first_errors
from cw_snapshot.coordinator.config.setting_values import (
    PREFIX,
    absolute_path,
    optional_path,
    parse_compression,
    parse_cpu_flags,
    parse_criu_log_level,
    parse_gpu_features,
    parse_log_level,
    parse_number,
    parse_owners,
    parse_switch,
    parse_worker_size,
)
from cw_snapshot.coordinator.config.setting_values import parse_age as parse_age
from cw_snapshot.coordinator.config.setting_values import parse_duration as parse_duration
from cw_snapshot.coordinator.config.setting_values import parse_size as parse_size
from cw_snapshot.coordinator.config.setting_values import parse_variables as parse_variables
from cw_snapshot.coordinator.config.setting_values import repository_address as repository_address
from cw_snapshot.coordinator.host.trusted_paths import check_file
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.criu.binary import LOG_LEVEL
from cw_snapshot.snapshot.files.libraries.budget import BUDGET
from cw_snapshot.storage.format.compression import Compression

if TYPE_CHECKING:
    from cw_snapshot.snapshot.runtimes.container import Container

CONFIG_FILE = Path("/etc/cw-snapshot/config.yaml")
USER_SOCKET = Path("/run/cw-snapshot/agent.sock")
_MAX_THREADS = 1024
_UPLOADS = 64
"""The requests in flight at the start of a take or restore whose `uploads` is unset."""
_MAX_COUNT = 1_000_000

LEAST_PAUSE_LIMIT = timedelta(seconds=5)
GPU_PAUSE_LIMIT = timedelta(minutes=10)
"""The default pause limit of a migration with GPUs, which copies all their memory in the pause. It is torch's
default timeout for a call that waits meanwhile: a longer pause would end the job.
"""


class SettingsError(CwError):
    """A setting can't be used.

    Fix: see docs/reference/settings.md for the names and values.
    """

    code = "settings"
    exit_code = ExitCode.USAGE


class SettingsJson(TypedDict):
    """The settings that an operation's record keeps."""

    state_dir: str
    repository: str | None
    max_pause_seconds: float
    threads: int
    limit_memory: int | None
    compression: str
    criu_log_level: int


@dataclass(frozen=True, slots=True)
class Settings:
    """All settings of cw-snapshot. docs/reference/all-settings.md is generated from the docstrings."""

    state_dir: Path = Path("/var/lib/cw-snapshot")
    """The folder for the records of jobs and operations, and for logs; mode 0700."""
    repository: str | None = None
    """Where snapshots are stored: a path, or an s3://, gs:// or az:// URL. See docs/guides/repositories.md.
    """
    passphrase_file: Path | None = None
    """The file with a passphrase of an encrypted repository; empty for none."""
    key_file: Path | None = None
    """A key of an encrypted repository; empty for none. See docs/guides/repositories.md#encryption."""
    key_dir: Path | None = None
    """The folder for the keys that `repo init` makes. Commands look there if no other key is set. Default:
    `/etc/cw-snapshot/keys` for root, and else `~/.config/cw-snapshot/keys`.
    """
    generated_key_file: Path | None = None
    """Where a pod has the Secret `repository-key`, which the chart sets. If its bucket has no repository and
    no other key is set, a policy runner creates that Secret and an encrypted repository.
    """
    cluster: Path | None = None
    """The cluster file, which lists the nodes and names our TLS certificate. See docs/guides/cluster.md."""
    max_pause: timedelta | None = None
    """A take aborts if its predicted or actual pause is longer; the job continues. See
    docs/reference/files.md#the-pause. Default: `5s`, more with many sockets.
    """
    carry_size: int = 32 << 20
    """How many bytes of a tree's large files (above 1 MiB, and written by the tree) a take may copy into the
    snapshot during the pause. It applies on all nodes. See docs/reference/files.md#large-written-files.
    """
    gpu_custom_storage: bool = False
    """Whether a take copies GPU memory itself, into pinned memory outside the job. It needs driver 615. It is
    on if the node or the coordinator has it. See docs/reference/gpu.md#custom-storage.
    """
    gpu_features: tuple[str, ...] | None = None
    """The features that `--gpu` turns on, whatever the nodes' verdicts say: `none`, or a list of
    `keep-communicators` and `between-steps`. See docs/reference/gpu.md#what---gpu-chooses. Default: `auto`,
    by the verdicts.
    """
    ignore_nvlink_domains: bool = False
    """Restore and migrate ranks that shared a domain of multi-node NVLink onto nodes that share none. See
    docs/reference/gpu.md#multi-node-nvlink.
    """
    nccl_timeout: timedelta = timedelta(seconds=60)
    """The time limit for each of: one attempt to quiesce NCCL, destroying its communicators, recreating them.
    A snapshot keeps it for its restores. See docs/internals/nccl.md.
    """
    step_wait: timedelta | None = None
    """How long a take or migration of a job with `--between-steps` waits at most for the end of a step. With
    0 it cuts at once. The coordinator's value counts. See docs/reference/gpu.md#cutting-between-steps.
    Default: `60s`; `10s` with `--stop`, and for a policy's take at a notice or time limit.
    """
    threads: int = field(default_factory=lambda: os.cpu_count() or 1)
    """Threads that read, compress and store pages. A take compresses in at most two more than the CPUs that
    it may use. They run at a lower priority: see docs/internals/page-workers.md#priorities. Default: one per
    CPU.
    """
    uploads: int | None = None
    """1 to 1024: the most uploads that a take or copy has in flight for each tree, and the most downloads of
    a restore. An upload needs a pack's size of `limit_memory`, and a download 8 to 40 MiB. If the command has
    no value, each agent's applies. See docs/internals/page-workers.md#requests-in-flight.
    Default: follows the link.
    """
    page_worker_size: int | None = None
    """A process or GPU with this much memory is stored and restored by a worker process of its own; 0 for
    never. See docs/internals/page-workers.md. Default: `2G` with more than 8 `threads`, else `0`.
    """
    limit_memory: int | None = None
    """Buffer memory for a take and its page workers. It also caps a restore's buffers, and the pages that it
    decodes early. See docs/reference/limits.md#sizes-counts-and-times. Default: a quarter of the available
    memory, up to `8G` in a take.
    """
    compression: Compression = Compression.AUTO
    """How much CPU time a take spends on compression: `fast`, `auto` or `small`. See
    docs/reference/repositories.md#compression.
    """
    library_copies: int = BUDGET
    """How much of a job's mapped libraries a snapshot or migration copies on each node; 0 for none. See
    docs/guides/files.md#patched-nodes.
    """
    cache_size: int = 0
    """How many bytes of the newest snapshots an agent may cache; 0 turns the cache off. See
    docs/guides/failures.md#caches.
    """
    cache_dir: Path | None = None
    """The folder of the agent's cache; a tmpfs keeps it in memory. Default: the state directory."""
    trust: bool = False
    """Whether a restore gives processes and files whatever uids, capabilities and file modes the snapshot
    records, even more than the job's owner has. See docs/reference/security.md#snapshots-are-code.
    """
    trusted_owners: tuple[str, ...] = ()
    """The owners whose containers may be taken and restored even if they have CAP_SYS_PTRACE, with which
    they could become root on this node. Privileged containers need no entry. Each is `kubernetes:NAMESPACE`
    or `uid:NUMBER`. See
    docs/guides/snapshots.md#privileged-containers.
    """
    strict_start: bool = False
    """Refuse a start or restore that has preflight findings, instead of printing warnings. See
    docs/guides/snapshots.md#findings-at-a-jobs-start.
    """
    ignore_cpu_flags: tuple[str, ...] = ()
    """Flags of /proc/cpuinfo that this node may lack although a job's earlier node had them. A job that uses
    such an instruction dies of SIGILL. In a cluster, each agent's value counts. See
    docs/reference/platforms.md#other-processors.
    """
    keep_operations: int = 1000
    """How many of the newest operation records to keep. Each job's newest stay too. See
    docs/internals/operations.md.
    """
    keep_operations_for: timedelta = timedelta(days=180)
    """The age after which the record of an operation is deleted, unless the operation is running."""
    keep_ended_jobs_for: timedelta | None = None
    """An agent or policy runner removes jobs that ended longer ago than this, with their logs. Give hours or
    days, such as `30d`. See docs/reference/files.md#removing-ended-jobs. Default: for ever.
    """
    log_level: str = "warning"
    """What is logged: `info` adds each operation, phase and decision, and `debug` each call to an agent and
    each dropped error. An agent's value holds for its workers, and a runner's for its commands. See
    docs/troubleshooting.md#logs.
    """
    criu_log_level: int = LOG_LEVEL
    """criu's log level, 0 to 4. Level 4 logs every step and adds 3 ms per process to the pause."""
    pass_env: tuple[str, ...] = ()
    """Names, or patterns with `*`, of variables that jobs inherit although they may hold the store's
    credentials. See docs/reference/settings.md#what-a-job-inherits.
    """
    socket: Path = USER_SOCKET
    """The path of the unix socket through which the commands of ordinary users reach the agent. See
    docs/guides/users.md.
    """
    user_nodes: bool = False
    """Whether the agent lets ordinary users `restore --nodes` on any nodes, bypassing the scheduler."""
    user_jobs: int = 1000
    """How many running jobs an ordinary user may have on the agent's node, those in containers included."""
    user_requests: int = 1200
    """How many commands an ordinary user may send to the agent in a minute."""
    ask_slurm: bool = True
    """For a job in an allocation, ask Slurm for spares and node states (docs/guides/healing.md#slurm), and
    whether the job has whole nodes (docs/reference/recipes.md#several-nodes).
    """
    spare_timeout: timedelta = timedelta(minutes=3)
    """How long a request for spares may wait in Slurm's queue."""
    audit_file: Path | None = None
    """The file that receives the audit trail. See docs/guides/monitoring.md#the-audit-trail. Default:
    `audit.jsonl` in the state directory.
    """
    audit_socket: str = ""  # `load_settings` supplies the default
    """The syslog socket that also receives the audit trail; empty for none. Default: `/dev/log`."""

    @property
    def pause_limit(self) -> timedelta:
        """Return `max_pause`, or if that is unset, the default for a job with few sockets."""
        return self.max_pause or LEAST_PAUSE_LIMIT

    @property
    def upload_limit(self) -> int:
        """Return `uploads`, or if that is unset, the number of requests to begin with."""
        return self.uploads or _UPLOADS

    def trusts(self, container: Container | None) -> bool:
        """Return whether the container's owner is listed in `trusted_owners`."""
        return container is not None and container.owner in self.trusted_owners

    def to_json(self) -> SettingsJson:
        """Return the main settings as JSON, for the state directory's records. The repository's URL is not
        redacted, and may hold a password.
        """
        return {
            "state_dir": str(self.state_dir),
            "repository": self.repository,
            "max_pause_seconds": self.pause_limit.total_seconds(),
            "threads": self.threads,
            "limit_memory": self.limit_memory,
            "compression": self.compression.value,
            "criu_log_level": self.criu_log_level,
        }

    def to_environment(self) -> dict[str, str]:
        """Return the environment variables that pass these settings to a child command."""
        variables = {}
        for setting in fields(self):
            value = getattr(self, setting.name)
            if value is not None:
                variables[PREFIX + setting.name.upper()] = _as_text(setting.name, value)
        return variables


def _as_text(name: str, value: object) -> str:
    """Return a setting's value in the form that its parser reads."""
    if isinstance(value, timedelta):
        return f"{value.total_seconds():f}"
    if isinstance(value, tuple):
        words = ",".join(value)
        if name == "gpu_features" and not words:
            return "none"  # an empty text would mean `auto`
        return words
    return str(value)


_PARSERS: dict[str, Callable[[Any], Any]] = {
    "state_dir": absolute_path,
    "repository": repository_address,
    "passphrase_file": optional_path,
    "key_file": optional_path,
    "key_dir": optional_path,
    "generated_key_file": optional_path,
    "cluster": absolute_path,
    "max_pause": parse_duration,
    "carry_size": parse_size,
    "gpu_custom_storage": parse_switch,
    "gpu_features": parse_gpu_features,
    "ignore_nvlink_domains": parse_switch,
    "nccl_timeout": parse_duration,
    "step_wait": partial(parse_duration, longest=timedelta(days=1)),
    "threads": partial(parse_number, _MAX_THREADS),
    "uploads": partial(parse_number, _MAX_THREADS),
    "page_worker_size": parse_worker_size,
    "limit_memory": parse_size,
    "compression": parse_compression,
    "library_copies": parse_size,
    "cache_size": parse_size,
    "cache_dir": optional_path,
    "trust": parse_switch,
    "trusted_owners": parse_owners,
    "strict_start": parse_switch,
    "ignore_cpu_flags": parse_cpu_flags,
    "keep_operations": partial(parse_number, _MAX_COUNT),
    "keep_operations_for": parse_duration,
    "keep_ended_jobs_for": parse_age,
    "log_level": parse_log_level,
    "criu_log_level": parse_criu_log_level,
    "pass_env": parse_variables,
    "socket": absolute_path,
    "user_nodes": parse_switch,
    "user_jobs": partial(parse_number, _MAX_COUNT),
    "user_requests": partial(parse_number, _MAX_COUNT),
    "ask_slurm": parse_switch,
    "spare_timeout": parse_duration,
    "audit_file": optional_path,
    "audit_socket": lambda text: str(optional_path(text) or ""),
}


def load_settings(
    environment: Mapping[str, str], overrides: Mapping[str, Any], config: Path | None = None
) -> Settings:
    """Read the configuration file, then override it with the environment and the flags."""
    values = given_settings(environment, overrides, config)
    return Settings(**_parse_all({"audit_socket": ("/dev/log", "the default"), **values}))


def given_settings(
    environment: Mapping[str, str], overrides: Mapping[str, Any], config: Path | None = None
) -> dict[str, tuple[Any, str]]:
    """Return the unparsed value of each setting that is given anywhere, with the line of the file, the
    variable or the flag that wins.
    """
    path = config or _config_file(environment)
    required = config is not None or "CW_SNAPSHOT_CONFIG" in environment
    values = _read_config(path, required=required)
    for setting in fields(Settings):
        variable = PREFIX + setting.name.upper()
        if variable in environment:
            values[setting.name] = environment[variable], variable
    values |= {name: (value, _flag(name)) for name, value in overrides.items() if value is not None}
    return values


def with_container_strictness(settings: Settings, environment: Mapping[str, str]) -> Settings:
    """Return the settings with `strict_start` (refuse to start a job that has preflight findings) turned on
    if a container's environment asks for that.

    A container can't turn it off.
    """
    variable = f"{PREFIX}STRICT_START"
    of_container = _parse_all({"strict_start": (environment.get(variable, ""), variable)})
    return replace(settings, strict_start=settings.strict_start or of_container["strict_start"])


def with_jobs_gpu_features(settings: Settings, environment: Mapping[str, str]) -> Settings:
    """Return the settings with the `gpu_features` of a container's or an ordinary user's environment."""
    variable = f"{PREFIX}GPU_FEATURES"
    if variable not in environment:
        return settings
    return replace(settings, **_parse_all({"gpu_features": (environment[variable], variable)}))


def _config_file(environment: Mapping[str, str]) -> Path:
    try:
        return given_path(environment.get("CW_SNAPSHOT_CONFIG", CONFIG_FILE))
    except ValueError as error:
        raise SettingsError(evidence=[f"CW_SNAPSHOT_CONFIG: {error}"]) from error


def _flag(name: str) -> str:
    return "--repo" if name == "repository" else "--" + name.replace("_", "-")


def _read_config(path: Path, *, required: bool) -> dict[str, tuple[Any, str]]:
    """Read a YAML configuration file. Return, by setting name, the unparsed value and where it stands in the
    file, for error messages.
    """
    try:
        check_file(path)
        text = SETTINGS.read(path).decode()
    except FileNotFoundError as error:
        if required:
            raise SettingsError(evidence=[f"{path}: does not exist"]) from error
        return {}
    except (OSError, UnicodeDecodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "is not UTF-8 text"
        raise SettingsError(evidence=[f"{path}: {why}"]) from error
    from cw_snapshot.coordinator.config.strict_yaml import YamlError, key_lines, read_yaml

    try:
        root, values = read_yaml(text)
    except YamlError as error:
        evidence = []
        for line, keys, what in error.mistakes:
            location = f"{path}:{line}" if line else str(path)
            evidence.append(": ".join([location, *map(str, keys), what]))
        raise SettingsError(evidence=evidence) from error
    if values is None:
        return {}
    if not isinstance(values, dict):
        raise SettingsError(
            evidence=[f"{path}: is not a mapping: each line is NAME: VALUE, with a space after the colon"]
        )
    lines = key_lines(root)
    return {str(name): (value, f"{path}:{lines.get(name, 1)}") for name, value in values.items()}


def _parse_all(values: Mapping[str, tuple[Any, str]]) -> dict[str, Any]:
    """Convert each setting's raw value to its type, and return the results by setting name. All invalid
    values are reported in one error, each with the file, variable or flag that it came from.
    """
    parsed = {}
    mistakes = []
    for name, (value, source) in values.items():
        if name not in _PARSERS:
            mistakes.append(f"{source}: there is no setting {name!r}; the settings are {', '.join(_PARSERS)}")
            continue
        if value is None:
            mistakes.append(
                f"{source}: {name}: has no value (a lone ~ means none); write one, or leave {name} out"
            )
            continue
        try:
            parsed[name] = _PARSERS[name](value)
        except (TypeError, ValueError) as error:
            mistakes.append(f"{source}: {name}: {error}")
    if mistakes:
        raise SettingsError(evidence=first_errors(mistakes))
    return parsed
