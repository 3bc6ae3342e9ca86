"""Reading a policy file and reporting every error with its line and field."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterator
from difflib import get_close_matches
from functools import cache
from pathlib import Path

import yaml
from pydantic import ValidationError

from cw_snapshot.coordinator.config.input_files import POLICY, first_errors
from cw_snapshot.coordinator.config.strict_yaml import KeyPath, YamlError, read_yaml
from cw_snapshot.coordinator.host.trusted_paths import check_parents
from cw_snapshot.coordinator.policy.config.model import JobPolicy, PolicyDocument, PolicyOptions
from cw_snapshot.coordinator.policy.config.routes import ineffective_keys
from cw_snapshot.coordinator.policy.config.rules import nccl_plugins_of
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel.access.trusted_paths import is_foreign

_OTHERS_WRITE = stat.S_IWGRP | stat.S_IWOTH


class PolicyFileError(CwError):
    """The policy file {path} can't be used.

    Fix: correct the listed errors. docs/reference/policy-file.md explains each field, and editors that
    support JSON Schema can check against docs/policy.schema.json.
    """

    code = "policy-file"
    exit_code = ExitCode.USAGE


class PolicyFileOpenError(CwError):
    """Users other than root can write to the policy file {path}, whose hooks would run as root.

    Fix: chown root {path}; chmod go-w {path}
    """

    code = "policy-file-open"
    exit_code = ExitCode.NOT_PERMITTED


def read_policy(
    path: Path, *, obeyed: bool = False, warn: Callable[[str], None] | None = None
) -> PolicyDocument:
    """Read and check a policy file.

    :param obeyed: the caller will act on the file and run its hooks, so only root or this user may be able to
        write it.
    :param warn: gets a line for each key that can do nothing. That is no error here, so that no job loses its
        policy through it.
    :raises PolicyFileError: lists all errors.
    :raises PolicyFileOpenError: `obeyed` is set, and other users could have written the file.
    """
    try:
        if obeyed and is_foreign(check_parents(path).stat()):  # before a stranger's FIFO can block us
            raise PolicyFileOpenError(path=path)
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            text = POLICY.check_size(file.read(POLICY.largest + 1)).decode()
    except (OSError, UnicodeDecodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "is not UTF-8 text"
        raise PolicyFileError(path=path, evidence=[f"{path}: {why}"]) from error

    # Whoever can write the file can run commands as this user, through its hooks.
    has_foreign_owner = status.st_uid not in (0, os.getuid())
    others_can_write = has_foreign_owner or status.st_mode & _OTHERS_WRITE
    if obeyed and others_can_write:
        raise PolicyFileOpenError(path=path)
    return parse_policy(text, path, warn)


def parse_policy(text: str, path: Path, warn: Callable[[str], None] | None = None) -> PolicyDocument:
    """Parse and check the text of a policy file, as `read_policy` does.

    :raises PolicyFileError: lists all errors.
    """
    try:
        root, content = read_yaml(text)
    except YamlError as error:
        raise PolicyFileError(
            path=path, evidence=[_format_error(path, *mistake) for mistake in error.mistakes]
        ) from error
    try:
        document = PolicyDocument.model_validate({} if content is None else content)
    except ValidationError as error:
        messages = (
            _located_error(path, root, detail["loc"], _message(detail["msg"], detail["type"], detail["loc"]))
            for detail in error.errors()
        )
        raise PolicyFileError(path=path, evidence=list(dict.fromkeys(first_errors(messages)))) from error
    mistakes = first_errors(
        _located_error(path, root, *contradiction) for contradiction in _contradictions(document)
    )
    if mistakes:
        raise PolicyFileError(path=path, evidence=mistakes)
    if warn:
        for key_path, why in ineffective_keys(document):
            warn(_located_error(path, root, key_path, why))
    return document


def _needs_takes(policy: JobPolicy, defaults: PolicyOptions) -> bool:
    if policy.unchanged_jobs in ("observe", "ignore"):
        return False
    if (policy.on_node_loss or defaults.on_node_loss) == "recover":
        return True
    # A policy that does nothing but migrate can do without snapshots.
    if policy.migrate or defaults.migrate:
        return False
    # So can one that only gives NCCL its plugins. But pods are protected by default.
    protects_unchanged_jobs = policy.unchanged_jobs == "protect" or policy.selector.scheduler == "kubernetes"
    return protects_unchanged_jobs or not nccl_plugins_of(policy, defaults)


def _missing_prerequisites(policy: JobPolicy, defaults: PolicyOptions) -> Iterator[tuple[KeyPath, str]]:
    """Yield the settings of a policy that need another one, with their paths below the policy."""
    schedule = policy.schedule or defaults.schedule
    triggers = defaults.triggers if policy.triggers is None else policy.triggers
    recovers = (policy.on_node_loss or defaults.on_node_loss) == "recover"
    migrate = policy.migrate or defaults.migrate
    is_never_taken = schedule is None and not triggers
    if _needs_takes(policy, defaults) and is_never_taken:
        has_empty_schedule = "schedule" in policy.model_fields_set
        why = "an empty `schedule` replaces the default" if has_empty_schedule else "the defaults have none"
        yield (), f"has neither a schedule nor triggers, and {why}"

    recover = policy.recover or defaults.recover
    recovers_from_failed_gpus = recovers and recover and recover.failed_gpus
    if recovers_from_failed_gpus and not _watches_gpus(policy, defaults):
        yield ("recover",), "failed_gpus needs `migrate: {on: [gpu]}` to watch them"

    # If a live migration loses a job on GPUs, only a snapshot can bring it back.
    migrates_gpus_live = migrate and migrate.live_gpu
    if migrates_gpus_live and not schedule:
        yield ("migrate",), "live_gpu needs a schedule for snapshots"


def _watches_gpus(policy: JobPolicy, defaults: PolicyOptions) -> bool:
    # The runner watches the GPUs of unchanged jobs by itself.
    if policy.unchanged_jobs or policy.selector.scheduler == "kubernetes":
        return True
    migrate = policy.migrate or defaults.migrate
    return migrate is not None and "gpu" in migrate.on


def _ineffective_settings(policy: JobPolicy, defaults: PolicyOptions) -> Iterator[tuple[KeyPath, str]]:
    """Yield the settings of a policy that have no effect, with their paths below the policy."""
    on_loss = policy.on_node_loss or defaults.on_node_loss
    if on_loss is None and policy.recover:
        yield ("recover",), "does nothing without `on_node_loss: recover`"
    uses_spares = on_loss == "recover" or policy.migrate or defaults.migrate
    if policy.spares and not uses_spares:
        yield ("spares",), "does nothing without `on_node_loss: recover` or `migrate`"


def _unfit_for_unchanged_jobs(policy: JobPolicy, defaults: PolicyOptions) -> Iterator[tuple[KeyPath, str]]:
    """Yield the settings that conflict with a policy's `unchanged_jobs`, with their paths below it."""
    is_paused = defaults.paused if policy.paused is None else policy.paused
    selector = policy.selector
    is_for_pods = selector.scheduler == "kubernetes"
    suits_slurm = selector.scheduler == "slurm" and not (selector.job_id or selector.labels)
    if policy.resume_or_fail and not policy.is_for_slurms_plugin:
        yield ("resume_or_fail",), "is only for `unchanged_jobs` under Slurm; pods have `ignoreDisruptions`"
    if not policy.unchanged_jobs:
        if "resume_wait" in policy.model_fields_set and not is_for_pods:
            yield ("resume_wait",), "does nothing without `unchanged_jobs`"
    elif not (is_for_pods or suits_slurm):
        yield (
            ("selector",),
            "unchanged_jobs needs `scheduler: slurm`, and selects only by partition, account and user; "
            "or `scheduler: kubernetes`",
        )
    elif is_paused and policy.unchanged_jobs == "protect":
        yield ("unchanged_jobs",), "a paused policy protects nothing; write `observe`"


def _empty_selector_values(policy: JobPolicy) -> Iterator[tuple[KeyPath, str]]:
    """Yield the selector's fields that are written, but have no value, with their paths below the policy.

    Such a field is most likely an unfilled template. Read as absent, it would select every job.
    """
    for name, given in policy.selector.model_dump(exclude_unset=True).items():
        values = given if isinstance(given, list) else [given]
        if isinstance(given, dict):
            values = [*given, *given.values()]
        if not values or not all(text and text.strip() for text in values):
            yield ("selector", name), "has an empty value; fill it in, or remove the field to select any"


def _contradictions(document: PolicyDocument) -> Iterator[tuple[KeyPath, str]]:
    """Yield the path and error of each policy file field that is valid alone but conflicts with another."""
    names: set[str] = set()
    sections = (document.defaults, *document.policies)
    if document.defaults.recover and not any(section.on_node_loss for section in sections):
        yield ("defaults", "recover"), "does nothing without `on_node_loss: recover`"
    for index, policy in enumerate(document.policies):
        if policy.name in names:
            yield ("policies", index, "name"), f"there is another policy {policy.name}"
        names.add(policy.name)
        defaults = policy.inherited(document.defaults)
        for key, error in (
            *_empty_selector_values(policy),
            *_missing_prerequisites(policy, defaults),
            *_ineffective_settings(policy, defaults),
            *_unfit_for_unchanged_jobs(policy, defaults),
        ):
            yield ("policies", index, *key), error


_MESSAGES = {
    "extra_forbidden": "there is no such field here",
    "missing": "is missing",
    "model_type": "must be a mapping: write {field: value, …}, or each on a line below it",
    "list_type": "must be a list: write […]",
    "too_short": "is empty",
}
"""Replacements for pydantic messages that are too technical, by error type."""


def _message(text: str, kind: str, key_path: KeyPath) -> str:
    """Reword a pydantic error for users. For an unknown field, add the likely cause."""
    message = _MESSAGES.get(kind) or text.removeprefix("Value error, ")
    if kind != "extra_forbidden":
        return message
    if tuple(key_path[-2:]) == ("migrate", "true"):
        return f'{message}; a YAML 1.1 tool has turned `on` into `true`; write "on" in quotes'
    unknown_field = key_path[-1]
    if unknown_field in _field_names():
        return f"{message}; check its indentation and brackets"
    similar_names = get_close_matches(str(unknown_field), _field_names(), n=1)
    return f"{message}; is {similar_names[0]} meant?" if similar_names else message


@cache
def _field_names() -> set[str]:
    """Return all field names of a policy file, at any depth."""
    schema = PolicyDocument.model_json_schema()
    models = (schema, *schema["$defs"].values())
    return {name for model in models for name in model.get("properties", ())}


def _located_error(path: Path, root: yaml.Node | None, key_path: KeyPath, what: str) -> str:
    line, yaml_keys = _locate(root, key_path)
    return _format_error(path, line, yaml_keys, what)


def _format_error(path: Path, line: int | None, key_path: KeyPath, what: str) -> str:
    """Return a line such as `policy.yaml:7: policies[0].name: is missing`."""
    field = ""
    for part in key_path:
        if isinstance(part, int):
            field += f"[{part}]"
        elif field:
            field += f".{part}"
        else:
            field = part
    where = f"{path}:{line}" if line else str(path)
    return f"{where}: {field}: {what}" if field else f"{where}: {what}"


def _locate(root: yaml.Node | None, key_path: KeyPath) -> tuple[int, list[int | str]]:
    """Return the line number of a field in the policy file, or of its parent if the field is missing, and the
    list of YAML keys that leads to it.

    `key_path`, the path in pydantic's error, is not fit for users: it also names the union members that
    pydantic tried.
    """
    if root is None:
        return 1, [*key_path]
    node = root
    line = root.start_mark.line + 1
    yaml_keys = list[int | str]()
    for part in key_path:
        child: yaml.Node | None = None
        if isinstance(node, yaml.MappingNode):
            for key, value in node.value:
                if key.value == str(part):
                    line = key.start_mark.line + 1
                    child = value
            if child is None:
                return line, [*yaml_keys, part]
        elif isinstance(node, yaml.SequenceNode) and isinstance(part, int):
            if part >= len(node.value):
                return line, yaml_keys
            child = node.value[part]
            line = child.start_mark.line + 1
        else:
            return line, yaml_keys
        node = child
        yaml_keys.append(part)
    return line, yaml_keys
