"""What all commands share: context, help with exit status, output in text or JSON, errors.

A command is a function under two decorators: `@command` declares its exit codes, and `@settings_options`
gives it a :class:`CommandContext`. The second also decides where the command runs:

- Root's command runs in this process.
- An ordinary user's command on a repository of their own runs in this process, with that user's rights.
- Any other command of an ordinary user is sent to the agent or the owner service, if there is one that lets
  users run that command (`user_rules.py`). It runs this same code as root, with the user in `caller_context`.
- What is left runs in this process, and fails where it needs root.
"""

from __future__ import annotations

import gc
import json
import logging
import os
import signal
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from cw_snapshot._system.given_path import given_path
from cw_snapshot._system.severity_label import labelled_as_warning
from cw_snapshot.cli.base.command_class import CliCommand as CliCommand
from cw_snapshot.cli.base.command_class import command as command
from cw_snapshot.cli.base.parameters import Decorator
from cw_snapshot.cli.base.setting_options import add_options, with_key_settings
from cw_snapshot.cli.base.streams import CommandOutput, print_json_error
from cw_snapshot.cli.base.tables import printable
from cw_snapshot.coordinator.config.settings import Settings, load_settings, with_jobs_gpu_features
from cw_snapshot.coordinator.host import caller_context
from cw_snapshot.coordinator.host.logs.setup import set_up_logging
from cw_snapshot.coordinator.host.unexpected_errors import FILE_ONLY
from cw_snapshot.coordinator.records.directory import make_private_dir, require_root
from cw_snapshot.coordinator.records.permissions import secure_state_dir
from cw_snapshot.coordinator.schedulers.node_lines import error_text
from cw_snapshot.errors import CwError, InternalError, UsageError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.cluster.agents import Cluster
    from cw_snapshot.coordinator.operations.jobs.handle import JobEnvironment
    from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
    from cw_snapshot.storage.catalog.repository import Repository

_log = logging.getLogger(__name__)
_NAME_A_REPOSITORY = "to work on a repository of your own instead, name it with --repo"


@contextmanager
def heavy_imports() -> Iterator[None]:
    """Wrap the large imports that a command does inside its function, so that its help stays fast.
    gRPC, numpy and cryptography take three quarters of the startup time.

    As in cli/entry.py, SIGINT is deferred until they end, and the garbage collector never scans the objects
    that they create.
    """
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


@dataclass(slots=True)
class CommandContext:
    """The first argument of every command: the settings, and access to the state directory, repository and
    cluster that they name.
    """

    settings: Settings
    json: bool = False
    config: Path | None = None
    """The configuration file that --config names; None for the default one."""
    own_repository: bool = False
    """Whether an ordinary user works on a repository that they have named. The permissions of its folder or
    bucket decide what they may do there.
    """

    def require_repository_rights(self) -> None:
        """Raise an error unless this is root, or a user who has named a repository."""
        if not self.own_repository:
            require_root(_NAME_A_REPOSITORY if _needs_only_repository() else "")

    def prepare_state_dir(self) -> None:
        """Require root, create and secure the state directory, and start logging there."""
        require_root()
        secure_state_dir(make_private_dir(self.settings.state_dir))
        _set_up_logging(self.settings, to_files=True)

    def store(self) -> JobRecords:
        """Return the job records, limited to the caller's own if the agent runs this command for a user.
        Calls `prepare_state_dir` first.
        """
        from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
        from cw_snapshot.coordinator.records.jobs.user_view import UserJobRecords

        self.prepare_state_dir()
        uid = caller_context.ordinary_uid()
        if uid is not None:
            return UserJobRecords(self.settings.state_dir, uid, self.settings)
        return JobRecords.of(self.settings)

    def repository(self) -> Repository:
        """Open the repository, and prompt for its passphrase if one is needed and there is a terminal."""
        from cw_snapshot.cli.base.passphrases import ask_passphrase, can_ask
        from cw_snapshot.coordinator.config.open_repository import open_repository
        from cw_snapshot.coordinator.records import audit
        from cw_snapshot.coordinator.records.user_repository import UserRepository
        from cw_snapshot.storage.errors import KeyNeededError

        self.require_repository_rights()
        try:
            repository = open_repository(self.settings)
        except KeyNeededError:
            if not can_ask():
                raise
            repository = open_repository(self.settings, [ask_passphrase(str(self.settings.repository))])
        uid = caller_context.ordinary_uid()
        if uid is not None:
            jobs = partial(_slurm_steps_of, self.settings, uid) if caller_context.is_relayed() else None
            repository = UserRepository(repository, uid, jobs)
        repository.warn = lambda problem: warn(str(problem))
        return audit.audit_deletions(self.settings, repository)

    def cluster(self) -> Cluster:
        from cw_snapshot.coordinator.cluster.agents import Cluster, NoClusterError

        require_root()
        if self.settings.cluster is None:
            raise NoClusterError()
        return Cluster.load(self.settings.cluster)

    def job_environment(self) -> JobEnvironment:
        """Return the job records, settings, cluster file loader and log function that
        coordinator/operations/jobs/lookup.py needs to find and control a job.
        """
        from cw_snapshot.coordinator.operations.jobs.handle import JobEnvironment

        return JobEnvironment(self.store(), self.settings, self.cluster, note)

    def emit(self, name: str, document: Mapping[str, Any], text: Callable[[], None]) -> None:
        """Print a command's result: with --json, `document` under the schema `name`; otherwise by calling
        `text`. The command does not fail if this output is lost, because its exit status says the same.
        """
        self.mark_output_optional()
        self.answer(name, document, text)

    def set_api_result(self, result: object) -> None:
        """Set the object that a caller of the Python API gets instead of the command's JSON document."""
        output = click.get_current_context().find_object(CommandOutput)
        if output is not None:
            output.result = result

    def mark_output_optional(self) -> None:
        """Declare that this command shall not fail if its stdout can't be written, because its exit status
        already tells the result.
        """
        output = click.get_current_context().find_object(CommandOutput)
        if output is not None:
            output.is_optional = True

    @property
    def wants_document(self) -> bool:
        """Whether anybody reads the document of :meth:`answer`. If not, its costly parts may be left out."""
        output = click.get_current_context().find_object(CommandOutput)
        return self.json or output is None or output.wants_result

    def answer(self, name: str, document: Mapping[str, Any], text: Callable[[], None]) -> None:
        """Print a result that is the command's purpose, as JSON or by calling `text`. Unlike with
        :meth:`emit`, the command fails if the result can't be written.
        """
        self.set_api_result(document)
        if self.json:
            click.echo(json.dumps({"schema": f"cw-snapshot/{name}/1", **document}, indent=1))
        else:
            text()


def _slurm_steps_of(settings: Settings, uid: int) -> set[str]:
    from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
    from cw_snapshot.coordinator.records.store.opening import open_store

    return SlurmDocuments(open_store(settings)).step_ids_of(uid)


def note(message: str) -> None:
    """Print a status message on stderr. A failed write does not stop the work.

    It is logged too, since commands explain their decisions this way.
    """
    _log.info("%s", message, extra=FILE_ONLY)
    click.echo(_printable_lines(message), err=True)


def warn(message: str) -> None:
    """As `note`, for what the user can and should act on."""
    note(labelled_as_warning(message))


def warn_if_no_conditional_writes(repository: Repository) -> None:
    """Print a warning if the repository's store ignores conditional writes (If-None-Match). Its snapshots are
    then safe only while one command at a time writes to it.
    """
    if not repository.config.conditional_writes:
        warn(
            "the repository's server ignores If-None-Match: snapshots are safe only as "
            "long as one command at a time writes to this repository"
        )


def _printable_lines(text: str) -> str:
    return "\n".join(map(printable, text.split("\n")))


def _callers_settings(overrides: Mapping[str, Any], config: Path | None) -> Settings:
    """Return our settings, with `gpu_features` of the ordinary user for whom this command runs."""
    settings = load_settings(os.environ, overrides, config)
    user = caller_context.current
    return with_jobs_gpu_features(settings, user.environment) if user else settings


def settings_options(*names: str, json_help: str = "Print one JSON document.") -> Decorator:
    """Add --json, --state-dir, --config, and an option for each of the settings `names`.

    The command receives their values as a :class:`CommandContext`. An ordinary user's command is sent to the
    agent instead, before any file that an option names is read.
    """
    names = with_key_settings(names)

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        def with_context(**values: Any) -> Any:
            overrides = {name: values.pop(name) for name in (*names, "state_dir")}
            config = values.pop("config")
            as_json = values.pop("json")
            # `main.run` gives click this object, which tracks the command's stdout and result.
            output = click.get_current_context().find_object(CommandOutput)
            if output is not None:
                output.as_json = as_json
                if os.geteuid() != 0:
                    status = _run_through_agent(output, overrides, config)
                    if status is not None:
                        return status

            own_settings = _own_repository_settings(overrides, config)
            if own_settings:
                _set_up_logging(own_settings, to_files=False)
                return function(CommandContext(own_settings, as_json, config, own_repository=True), **values)

            context = CommandContext(_callers_settings(overrides, config), as_json, config)
            _secure_state_and_start_logging(context.settings)
            return function(context, **values)

        with_context.__doc__ = function.__doc__
        with_context.__click_params__ = getattr(function, "__click_params__", [])  # type: ignore[attr-defined]
        return add_options(with_context, names, json_help)

    return decorate


def _secure_state_and_start_logging(settings: Settings) -> None:
    if os.geteuid() != 0:
        _set_up_logging(settings, to_files=False)
        return
    # Log to the state directory only if it exists before it is checked. If it is missing now, another user
    # could still create it.
    has_state = os.path.isdir(settings.state_dir)  # noqa: PTH112 - never raises
    secure_state_dir(settings.state_dir)
    _set_up_logging(settings, to_files=has_state)


def _set_up_logging(settings: Settings, *, to_files: bool) -> None:
    """Set up logging under the name of the running command.

    :param to_files: log to the state directory too. It must exist, and be known to be root's alone.
    """
    click_context = click.get_current_context(silent=True)
    if click_context is not None:  # otherwise this process is no command, and its logging is its own affair
        program = click_context.find_root().invoked_subcommand or "command"
        set_up_logging(program, settings.log_level, settings.state_dir if to_files else None)


def _needs_only_repository() -> bool:
    """Return whether the running command is one that a user may run on a repository of their own."""
    from cw_snapshot.cli.base.user_rules import ON_OWN_REPOSITORY

    click_context = click.get_current_context(silent=True)
    return click_context is not None and click_context.find_root().invoked_subcommand in ON_OWN_REPOSITORY


def _own_repository_settings(overrides: Mapping[str, Any], config: Path | None) -> Settings | None:
    """Return the settings of an ordinary user's command on a repository that they have named, or None for any
    other command. The machine's configuration file and cluster are left out: their keys and caches belong to
    the machine's repository.
    """
    if os.geteuid() == 0 or not _needs_only_repository():
        return None
    if config is None and "CW_SNAPSHOT_CONFIG" not in os.environ:
        config = Path(os.devnull)
    settings = load_settings(os.environ, overrides, config)
    return replace(settings, cluster=None) if settings.repository else None


def _is_own_folder(repository: str) -> bool:
    """Return whether this is the path of a repository that the caller has created."""
    with suppress(OSError, ValueError):
        return bool(repository) and (given_path(repository) / "config").stat().st_uid == os.geteuid()
    return False


def _run_through_agent(
    output: CommandOutput, overrides: Mapping[str, Any], config: Path | None
) -> int | None:
    """Run an ordinary user's command through the agent and return its exit status. Return None if there is no
    agent, users may not run this command, or it is meant for a repository of their own.
    """
    from cw_snapshot.cli.base import user_client, user_rules

    # CW_SNAPSHOT_REPOSITORY counts only if the caller has created that repository, because sites set the
    # variable for everybody, to the agent's repository.
    has_own_repository = (
        overrides.get("repository") or config or _is_own_folder(os.getenv("CW_SNAPSHOT_REPOSITORY", ""))
    )
    if has_own_repository and _needs_only_repository():
        return None
    words = arguments()
    name = user_rules.command_in(words)
    socket_path = user_client.find_socket() if name in user_rules.ALLOWED else None
    if not socket_path and name in user_rules.FOR_OWNERS and os.path.lexists(user_client.OWNER_SOCKET):
        socket_path = user_client.OWNER_SOCKET
    return user_client.ask(socket_path, words, output) if socket_path else None


def report_error(error: CwError, *, as_json: bool) -> int:
    """Print an error and return its exit code."""
    if as_json:
        print_json_error(error)
    note(f"cw-snapshot: {error_text(error)}")
    return int(error.exit_code)


def absolute(path: str | Path) -> Path:
    """Make a user-supplied path absolute."""
    try:
        return given_path(path).absolute()
    except ValueError as error:
        raise UsageError(what=str(error)) from error
    except FileNotFoundError as error:
        raise UsageError(
            what="the current folder does not exist any more; change to another folder"
        ) from error


def unexpected(error: Exception) -> InternalError:
    return InternalError(what=f"{type(error).__name__}: {error}")


def wants_json(arguments: Iterable[str]) -> bool:
    """Return whether the command line has --json. This also works for a line that click can't parse."""
    for argument in arguments:
        if argument == "--":
            return False
        if argument == "--json":
            return True
    return False


def arguments() -> list[str]:
    return sys.argv[1:]
