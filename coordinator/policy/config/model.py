"""The model of the policy file. docs/reference/policy-file.md explains each field."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Annotated, Any, Literal
from zoneinfo import ZoneInfo

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    WithJsonSchema,
    model_validator,
)

from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.config.settings import parse_age, parse_duration, parse_size
from cw_snapshot.coordinator.policy.schedule.cron import Cron
from cw_snapshot.coordinator.protocol.messages.mirror import parse_budget

_SECOND = timedelta(seconds=1)
_HOUR = timedelta(hours=1)
FREE_AFTER = timedelta(hours=2)
KEPT = timedelta(days=7)
"""How long the snapshots of an unchanged job stay after its end."""
_MOST_PARALLEL = 1000
_MILLISECOND = timedelta(milliseconds=1)
_LONGEST_MTBF = timedelta(days=365_000)


def _node_list(text: str) -> str:
    try:
        names = node_lists.parse(text)
    except ValueError as error:
        raise ValueError(f"is not a list of nodes: {error}") from error
    if not names:
        raise ValueError('names no node; write a list such as [node7, "gpu[003-004]"]')
    return text


def _node_names(entries: list[str]) -> list[str]:
    return list(dict.fromkeys(node_lists.parse(",".join(entries))))


_Nodes = Annotated[list[Annotated[str, AfterValidator(_node_list)]], AfterValidator(_node_names)]
"""Names and ranges in the file; after validation, each node's name once."""


def _duration_schema(example: str) -> WithJsonSchema:
    return WithJsonSchema({"type": ["string", "number"], "examples": [example]})


def _duration(value: Any) -> timedelta:
    return parse_duration(value)


def _interval(value: Any) -> timedelta:
    return _not_below(_SECOND, value, parse_duration(value))


def _pause(value: Any) -> timedelta:
    return _not_below(_MILLISECOND, value, parse_duration(value))


def _lease(value: Any) -> timedelta:
    term = parse_duration(value)
    if not 2 * _SECOND <= term <= _HOUR:
        raise ValueError(f"{value!r} is not between 2s and 1h")
    return term


def _mtbf(value: Any) -> timedelta:
    return _not_below(_SECOND, value, parse_duration(value, _LONGEST_MTBF))


def _not_below(least: timedelta, value: Any, duration: timedelta) -> timedelta:
    if duration < least:
        raise ValueError(f"{value!r} is shorter than {'1 s' if least is _SECOND else '1 ms'}")
    return duration


def _version(value: Any) -> Any:
    return int(value) if str(value).isdecimal() else value


def _zone(value: Any) -> str:
    try:
        ZoneInfo(str(value))
    except (KeyError, ValueError, OSError) as error:
        raise ValueError(f"{value!r} is not a time zone such as UTC or Europe/Berlin") from error
    return str(value)


def _web_address(value: str) -> str:
    if not re.match(r"https?://[^/\s]", value):
        # The message omits the value, which may hold a secret.
        raise ValueError("is not an address such as https://host/path")
    return value


def _free_after(value: timedelta) -> timedelta:
    if value < _HOUR:
        raise ValueError("must be at least 1h, or running takes could lose data that they rely on")
    return value


def _budget(value: Any) -> int:
    size = parse_size(value)
    # A small number lacks its unit, and would stop all takes.
    if size < 1 << 20:
        raise ValueError(f"{value!r} is less than the minimum of 1M; a size without a unit is in bytes")
    return size


def _bandwidth(value: Any) -> int:
    size = str(value).removesuffix("/s")
    if re.search(r"[KMGT]b$", size):  # it would be read as eight times as much
        raise ValueError(f"{value!r} looks like bits; give bytes a second, such as 1.25G for 10 Gbit/s")
    return _budget(size)


def _within_kept(value: timedelta) -> timedelta:
    if value > KEPT:
        raise ValueError(f"must be at most {KEPT.days}d; pin the snapshots that are to stay longer")
    return value


def _pod_owner(value: str) -> str:
    if not re.fullmatch(r"[A-Z*?][^/]*/[^/]+", value):
        raise ValueError(f"{value!r} is not KIND/NAME such as Job/llama or JobSet/*")
    return value


def _slurm_name(value: str) -> str:
    if not re.fullmatch(r"[^\s,\\]{1,60}", value) or not value.isprintable():
        raise ValueError(f"{value!r} is not one name or pattern; write several as [gpu, long*]")
    return value


def _share(value: Any) -> float:
    """Parse `5%` or `0.05` into a fraction above 0 and at most 1."""
    text = str(value)
    try:
        share = float(text.removesuffix("%")) / (100 if text.endswith("%") else 1)
    except ValueError:
        share = -1.0  # refused below
    if not 0 < share <= 1:
        raise ValueError(f"{value!r} is not a share such as 5%")
    return share


Duration = Annotated[timedelta, BeforeValidator(_duration), _duration_schema("25m")]
Age = Annotated[timedelta, BeforeValidator(parse_age), _duration_schema("36h")]
Interval = Annotated[timedelta, BeforeValidator(_interval), _duration_schema("25m")]
HookCommand = str | list[str]
"""A shell command line, or a program and its arguments."""
PodOwner = Annotated[str, AfterValidator(_pod_owner)]
SlurmName = Annotated[str, AfterValidator(_slurm_name)]
Threshold = Annotated[int, Field(ge=1)]
HealthSignal = Literal["drain", "gpu", "nic", "slow", "command"]
Count = Annotated[int, Field(ge=0, le=100_000)]


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, populate_by_name=True, ser_json_timedelta="float")


class StoreConfig(_Section):
    """The repository that snapshots go to. Keys and passphrases come from settings, never from here."""

    url: str


class JobSelector(_Section):
    """Selects the jobs that match all given fields. `*` matches any text and `?` any character."""

    scheduler: Literal["local", "slurm", "kubernetes"] | None = None
    """`local`: jobs started by `cw-snapshot run`, on one node or several. `slurm`: those of them that run
    in a Slurm allocation. `kubernetes`: jobs in pods."""
    job_id: str | list[str] | None = None
    labels: dict[str, str] = Field(default_factory=dict)
    namespace: str | list[str] | None = None
    pod_labels: dict[str, str] = Field(default_factory=dict)
    pod_owner: PodOwner | list[PodOwner] | None = None
    partition: SlurmName | list[SlurmName] | None = None
    account: SlurmName | list[SlurmName] | None = None
    user: SlurmName | list[SlurmName] | None = None

    @model_validator(mode="after")
    def _check_not_empty(self) -> JobSelector:
        has_pod_fields = self.namespace is not None or self.pod_labels or self.pod_owner is not None
        if has_pod_fields and self.scheduler != "kubernetes":
            raise ValueError("namespace, pod_labels and pod_owner need `scheduler: kubernetes`")

        has_slurm_fields = (self.partition, self.account, self.user) != (None, None, None)
        if has_slurm_fields and self.scheduler != "slurm":
            raise ValueError("partition, account and user need `scheduler: slurm`")

        is_empty = self.job_id is None and not self.labels and self.scheduler is None
        if is_empty:
            raise ValueError('name jobs by job_id, labels or scheduler; for all jobs, write `job_id: "*"`')
        return self


class OptimalInterval(_Section):
    """The interval that minimises the combined cost of pauses and lost work."""

    mtbf_per_node: Annotated[timedelta, BeforeValidator(_mtbf), _duration_schema("50000h")]
    """Mean time between failures of one node."""
    least: Interval = Field(default=timedelta(minutes=10), alias="min")
    most: Interval = Field(default=timedelta(hours=2), alias="max")

    @model_validator(mode="after")
    def _ordered(self) -> OptimalInterval:
        if self.least > self.most:
            raise ValueError("min is longer than max")
        return self


class ScheduleConfig(_Section):
    """When a job is taken. Give exactly one of `every`, `cron` and `optimal`."""

    every: Interval | None = None
    cron: str | None = None
    optimal: OptimalInterval | None = None
    start_after: Duration | None = None
    jitter: Duration = timedelta()
    timezone: Annotated[str, BeforeValidator(_zone)] = "UTC"

    @model_validator(mode="after")
    def _check_exactly_one(self) -> ScheduleConfig:
        alternatives = [self.every, self.cron, self.optimal]
        if sum(alternative is not None for alternative in alternatives) != 1:
            raise ValueError("give exactly one of every, cron and optimal")
        if self.cron is not None:
            # This raises ValueError if the expression is invalid, or matches no date.
            Cron(self.cron, self.timezone).next_after(0.0)
        return self


class RetentionConfig(_Section):
    """Which snapshots to keep, in restic's terms. A snapshot stays if any rule keeps it. The newest good
    one always stays, and so does each that a person took."""

    keep_last: Count = 0
    keep_hourly: Count = 0
    keep_daily: Count = 0
    keep_weekly: Count = 0
    keep_monthly: Count = 0
    keep_yearly: Count = 0
    keep_within: Age | None = None


class VerifyConfig(_Section):
    """Periodic verification: reading the newest snapshot back from the repository."""

    every: Interval
    sample: Annotated[float, BeforeValidator(_share), WithJsonSchema({"type": ["string", "number"]})] = 1.0
    """The share of the chunks to read. Each run picks different ones."""


class DrillConfig(_Section):
    """Periodic drills: restoring the newest snapshot in isolation to see that the job runs."""

    every: Interval
    run_for: Duration = timedelta(seconds=10)


class HooksConfig(_Section):
    """Commands that run before and after a take, or on an error. Each gets a JSON document on stdin."""

    before: list[HookCommand] = Field(default_factory=list)
    """Commands to run before a take. If one fails, the take does not run."""
    after: list[HookCommand] = Field(default_factory=list)
    on_error: list[HookCommand] = Field(default_factory=list)
    deadline: Interval = timedelta(seconds=30)
    """The time limit for each command."""


class NotifyConfig(_Section):
    """Where to report that a job's takes start failing or work again."""

    webhook: Annotated[str, AfterValidator(_web_address)]
    always: bool = False
    """Also report each successful take."""


class RecoverConfig(_Section):
    """The details of `on_node_loss: recover`."""

    tries: Annotated[int, Field(ge=1, le=1000)] = 3
    """The most tries to recover a job. After a failed try the runner waits 10 s, then 40 s, and so on.
    Waiting for proof, a spare or a snapshot costs no try.
    """
    reset_after: Interval = timedelta(minutes=10)
    """A job that stays up this long gets its tries back."""
    lease: Annotated[timedelta, BeforeValidator(_lease), _duration_schema("30s")] | None = None
    """Arms a lease of 2s to 1h. Without a lease, only the scheduler can prove that an unreachable node is
    dead. A running job keeps its lease and the lease's length if you change the key. See
    docs/guides/failures.md#proof-of-death.
    """
    files: Literal["refuse", "rewind", "set-aside", "keep"] | None = None
    """Overrides the check of the files that have changed since the snapshot, as `recover --files` does. See
    docs/guides/files.md#overriding-the-check.
    """
    failed_gpus: bool = False
    """If the job fails, a node whose GPU has failed counts as lost. Such recoveries use the same `tries`.
    For unchanged jobs, see docs/reference/failed-nodes.md. Others need `gpu` in `migrate.on`; see
    docs/guides/healing.md#a-gpu-fails.
    """


class MigrateConfig(_Section):
    """When a job is migrated away from a node."""

    on: list[HealthSignal] = Field(min_length=1)
    """The signs of a sick node:

    - `drain`: the scheduler drains the node.
    - `nic`: a NIC loses its carrier `nic_flaps` times or for 30 s, or has `nic_errors` errors. RDMA ports
      count, and interfaces with an address or in a bond, except bridges and `mgmt*`.
    - `gpu`: any GPU of the node, used by the job or not, has one of these:
      - a pending or failed row remap;
      - `gpu_ecc_errors` corrected ECC errors;
      - three readings in a row at `gpu_temperature`;
      - Xid 63, 64, 92 or 156 in the last hour;
      - the driver's request for a drain, reset or reboot.
    - `slow`: all other ranks wait for the node for `slow_for`, in at least three checks in a row. Slow ranks
      migrate at most once a day.
    - `command`: your `command` prints the node's exact name.
    """
    per_hour: Annotated[int, Field(ge=0, le=1000)] = 2
    """The most attempts for one job in any hour. Failed attempts count, and restarting the runner resets
    nothing. With 0, sick nodes are only reported.
    """
    cool_down: Duration = timedelta(minutes=10)
    """The time from the end of one attempt to the next."""
    deadline: Duration | None = None
    """How long an unchanged job stays on a sick or drained node while no other is free for it. It is then
    saved, and waits in the queue. Default: it stays.
    """
    drain_source: bool = False
    """Have the scheduler drain the node that was left."""
    every: Interval = timedelta(seconds=10)
    """How often nodes are examined."""
    window: Interval = timedelta(minutes=10)
    """The period in which a NIC's carrier losses, and NIC or GPU errors, are counted; at most 1h. Counting
    starts when a runner first asks the agent.
    """
    nics: Annotated[list[str], Field(min_length=1)] | None = None
    """Chooses among the NICs that count, such as `["eth*", "mlx5_0:1"]`. Default: all."""
    nic_flaps: Threshold = 3
    """The limit on a NIC's carrier losses."""
    nic_errors: Threshold = 1000
    """The limit on a NIC's errors."""
    gpu_ecc_errors: Threshold = 1000
    """The limit on a GPU's corrected ECC errors."""
    gpu_temperature: Threshold | None = None
    """The temperature limit in °C. Default: where the GPU throttles."""
    slow_for: Duration = timedelta(minutes=2)
    """How long a node must be slow."""
    command: HookCommand | None = None
    """A health check that prints `NODE REASON` for each unhealthy node. See
    docs/guides/healing.md#migrating-off-an-unhealthy-node.
    """
    live_gpu: bool = False
    """Migrate jobs on GPUs live, instead of stopping and restoring them. If that loses the job, its newest
    snapshot is restored. Needs a schedule. A job without a snapshot, or whose migration is refused, is still
    stopped and restored.
    """
    gpu_max_pause: Interval | None = None
    """The longest pause of a migration with `live_gpu`, in place of `max_pause`. Default: `10m`."""

    @model_validator(mode="after")
    def _consistent(self) -> MigrateConfig:
        if ("command" in self.on) != bool(self.command):
            raise ValueError("`on: [command]` and the field `command` need each other")
        if self.gpu_max_pause and not self.live_gpu:
            raise ValueError("gpu_max_pause does nothing without `live_gpu: true`")
        if not 2 * self.every <= self.window <= _HOUR:
            raise ValueError("window must be at least twice `every`, and at most 1h")
        return self


class PolicyOptions(_Section):
    """The fields of `defaults` and of each policy. A policy's field replaces the default entirely."""

    schedule: ScheduleConfig | None = None
    triggers: list[Literal["before_time_limit", "on_signal", "on_eviction", "on_drain"]] | None = None
    grace: Interval | None = None
    """How long before its time limit a job is taken, and how much time remains after a signal."""
    after: Literal["resume", "stop"] | None = None
    """What a job does after a scheduled take."""
    after_notice: Literal["resume", "stop"] | None = None
    """Whether a job resumes or stops after a take for a preemption notice or its time limit."""
    concurrency: Literal["forbid", "queue"] | None = None
    timeout: Interval | None = None
    max_pause: Annotated[timedelta, BeforeValidator(_pause), _duration_schema("500ms")] | None = None
    carry_size: Annotated[int, BeforeValidator(parse_size), _duration_schema("256M")] | None = None
    """How much of the large files that a job writes is copied in the pause."""
    gpu: bool | None = None
    """The jobs may use GPUs. Not needed for those that this release starts with `--gpu`."""
    retention: RetentionConfig | None = None
    verify: VerifyConfig | None = None
    drill: DrillConfig | None = None
    hooks: HooksConfig | None = None
    notify: NotifyConfig | None = None
    paused: bool | None = None
    on_node_loss: Literal["recover", "ignore"] | None = None
    recover: RecoverConfig | None = None
    same_step: bool | None = None
    """The jobs start as with `--same-step`, and one that could not go on at the same step is reported."""
    mirror: Annotated[int, BeforeValidator(parse_budget), _duration_schema("60G")] | None = None
    """The jobs start as with `--mirror` and this size or `auto`. It implies `same_step`, unless false."""
    link_failover: bool | None = None
    """The jobs that start from now on get our net plugin for NCCL, and outlast a failed link."""
    stragglers: bool | None = None
    """The jobs that start from now on get our profiler for NCCL, by which `links` names a slow rank."""
    migrate: MigrateConfig | None = None
    spares: _Nodes | None = None
    """The only nodes that recoveries and migrations may use as targets. By default, the scheduler chooses."""

    def turned_off(self, defaults: PolicyOptions) -> list[str]:
        """Return the keys of `defaults` that this policy replaces with null."""
        nulls = (key for key in self.model_fields_set if getattr(self, key) is None)
        return sorted(key for key in nulls if getattr(defaults, key, None) is not None)

    def inherited(self, defaults: PolicyOptions) -> PolicyOptions:
        """Return `defaults` without the fields that this policy turns off with null."""
        return defaults.model_copy(update=dict.fromkeys(self.turned_off(defaults)))


class JobPolicy(PolicyOptions):
    """One policy: which jobs it selects and how they are protected. A job gets the first policy that selects
    it.
    """

    name: str = Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$")
    selector: JobSelector
    unchanged_jobs: Literal["protect", "observe", "ignore"] | None = None
    """What becomes of the selected jobs that know nothing of cw-snapshot. Pods default to `protect`."""
    resume_wait: Interval = timedelta(minutes=10)
    """How long such a job waits at a restart for an agent, the cluster store or the repository."""
    resume_or_fail: bool = False
    """Whether Slurm jobs with `--no-requeue` are protected too. They are requeued to resume, and fail if they
    can't.
    """

    @property
    def is_for_slurms_plugin(self) -> bool:
        return bool(self.unchanged_jobs) and self.selector.scheduler == "slurm"


class PolicyDocument(_Section):
    """A policy file."""

    version: Annotated[Literal[1], BeforeValidator(_version)]
    store: StoreConfig | None = None
    parallel: Annotated[int, Field(ge=1, le=_MOST_PARALLEL)] = 4
    """The maximum number of concurrent takes. With `bandwidth`, its default is 1000."""
    bandwidth: Annotated[int, BeforeValidator(_bandwidth), _duration_schema("10G")] | None = None
    """The bytes a second that all takes together may upload on average."""
    storage_budget: Annotated[int, BeforeValidator(_budget), _duration_schema("500T")] | None = None
    """The bytes that the repository may hold. Near that, old snapshots go, and then takes are refused."""
    keep_completed_for: Annotated[Age, AfterValidator(_within_kept)] = KEPT
    """How long the snapshots that a policy took of an unchanged job stay after that job has succeeded."""
    prune: bool = True
    """Whether to prune the repository every hour. That happens only if some policy has retention."""
    free_after: Annotated[Interval, AfterValidator(_free_after)] = FREE_AFTER
    """The time between marking unused data for deletion and freeing it; at least 1h. The runner adds the full
    hours for which one of its takes has been running.
    """
    defaults: PolicyOptions = Field(default_factory=PolicyOptions)
    policies: list[JobPolicy] = Field(min_length=1)

    @property
    def most_takes(self) -> int:
        """How many regular takes may run at once."""
        has_only_bandwidth = self.bandwidth and "parallel" not in self.model_fields_set
        return _MOST_PARALLEL if has_only_bandwidth else self.parallel
