"""The shared options of the client commands, and the classes of commands, groups and option types.

As in etcdctl, a shared option may stand before or after the command's name. If it is given twice, the later one counts.
"""

from __future__ import annotations

import dataclasses
import difflib
import functools
import os
import re
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

import click
from click.core import ParameterSource

from raftkv.cli import environment, passwords
from raftkv.cli.tls import OPTIONS as TLS_OPTIONS
from raftkv.cli.tls import PARAMETERS as TLS_PARAMETERS
from raftkv.cli.tls import TLSSettings, tls_from
from raftkv.durations import parse_seconds
from raftkv.user_text import split_list, variable

if TYPE_CHECKING:
    from raftkv.client.connections.credentials import Credentials
    from raftkv.client.connections.tls import TLS

R = TypeVar("R")

DEFAULT_ENDPOINT = "127.0.0.1:2379"
FORMATS = ("simple", "json", "table")  # of `raftkv cluster`
CLIENT_FORMATS = (*FORMATS, "fields")  # of the client commands, as in etcdctl
TTL_MAX_S = 9_000_000_000  # etcd's limit
INT64_MAX = (1 << 63) - 1


class ClientCommand(click.Command):
    """A command that calls the cluster. Its help lists its own options before the shared ones."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the command's own options, then the shared ones."""
        write_options(self, ctx, formatter)


def write_options(command: click.Command, ctx: click.Context, formatter: click.HelpFormatter) -> None:
    """Write a command's own options, then those that all client commands share."""
    own: list[tuple[str, str]] = []
    shared: list[tuple[str, str]] = []
    for param in command.get_params(ctx):
        record = param.get_help_record(ctx) if isinstance(param, click.Option) else None
        if record is not None:
            (shared if param.name in _SHARED_PARAMETERS else own).append(record)
    for title, records in (("Options", own), ("Connection and output", shared)):
        if records:
            with formatter.section(title):
                formatter.write_dl(records)


class ClientGroup(click.Group):
    """A group of client commands."""

    command_class = ClientCommand


class SuggestingGroup(ClientGroup):
    """A group with aliases for its commands. For an unknown name it suggests the nearest known one."""

    aliases: Mapping[str, str] = {}

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """The command of this name or alias."""
        return super().get_command(ctx, self.aliases.get(cmd_name, cmd_name))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command as click does. The error for an unknown name has a suggestion."""
        name = args[0] if args else ""
        known = [*self.list_commands(ctx), *self.aliases]
        if name and not name.startswith("-") and name not in known:
            near = difflib.get_close_matches(name, known, 1)
            ctx.fail(f"no such command {name!r}." + (f" Did you mean {near[0]!r}?" if near else ""))
        return super().resolve_command(ctx, args)


class Duration(click.ParamType[float]):
    """Seconds as a plain number, or with units: 500ms, 5s, 2m, 1h, 1m30s."""

    name = "duration"

    def __init__(self, *, zero: bool = False) -> None:
        """
        Args:
            zero: whether 0 is allowed.
        """
        self._zero = zero

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Convert the option's text to seconds."""
        if isinstance(value, (int, float)):
            return float(value)
        seconds = parse_seconds(str(value))
        if seconds is None or (seconds == 0 and not self._zero):
            above = "" if self._zero else " above 0"
            self.fail(f"{value!r} is not a time{above}, such as 5s or 500ms", param, ctx)
        return seconds


class TimeToLive(Duration):
    """The time to live of a lease, with the same upper limit as etcd's."""

    name = "ttl"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Convert the option's text to seconds."""
        seconds = super().convert(value, param, ctx)
        if seconds > TTL_MAX_S:
            self.fail(f"{value!r} is more than {TTL_MAX_S} seconds, the longest that a lease may live", param, ctx)
        return seconds


class LeaseId(click.ParamType[int]):
    """A lease's id, hexadecimal as etcdctl shows it."""

    name = "lease id"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Convert the option's text to a number. Negative ids have a minus sign, as in etcdctl."""
        if isinstance(value, int):
            return value
        if re.fullmatch(r"-?(0[xX])?[0-9a-fA-F]+", str(value)) is None:
            self.fail(f"{value!r} is not a lease id (hexadecimal, as 'lease grant' shows it)", param, ctx)
        number = int(str(value), 16)
        if number > INT64_MAX:
            self.fail(f"{value!r} is not a lease id: the greatest is {INT64_MAX:x}", param, ctx)
        if number < -INT64_MAX - 1:
            self.fail(f"{value!r} is not a lease id: the least is {-INT64_MAX - 1:x}", param, ctx)
        return number


@dataclasses.dataclass(frozen=True, slots=True)
class Settings:
    """The shared options of one command."""

    endpoints: tuple[str, ...]  # as the user wrote them, perhaps with http:// or https://
    output: str  # one of CLIENT_FORMATS
    timeout_s: float  # for a whole call, with its retries
    hex: bool  # whether to show keys and values in hexadecimal
    tls_settings: TLSSettings | None = None
    credentials: Credentials | None = None

    @property
    def access(self) -> dict[str, Any]:
        """The arguments `tls`, `user` and `password` for a client of the SDK."""
        return {"tls": self.tls, **({} if self.credentials is None else dataclasses.asdict(self.credentials))}

    @property
    def tls(self) -> TLS | None:
        """The TLS settings for the SDK. None means no TLS."""
        return None if self.tls_settings is None else self.tls_settings.tls

    def environment(self, endpoints: Iterable[str]) -> dict[str, str]:
        """Environment variables for a program that raftkv starts, so that `raftkv` in it reaches the same cluster.

        Args:
            endpoints: where the cluster is, as HOST:PORT without a scheme.
        """
        scheme = "http" if self.tls_settings is None else "https"
        variables = {"RAFTKV_ENDPOINTS": ",".join(f"{scheme}://{endpoint}" for endpoint in endpoints)}
        if self.credentials is not None:
            variables |= {"RAFTKV_USER": self.credentials.user, "RAFTKV_PASSWORD": self.credentials.password}
        return variables if self.tls_settings is None else {**variables, **self.tls_settings.environment}


def connection_from(options: Mapping[str, Any]) -> tuple[tuple[str, ...], TLSSettings | None]:
    """The endpoints and their TLS settings. `options` has the values of the shared options.

    The endpoints come from the first of these sources that has any: --endpoints, RAFTKV_ENDPOINTS, ETCDCTL_ENDPOINTS,
    the cluster that `raftkv cluster up` runs, etcd's default.
    """
    if endpoints := _named_endpoints(options["endpoints"]):
        return endpoints, tls_from(endpoints, options)
    endpoints, files = _local_cluster()
    flags = {name: options[name] or files.get(name.removeprefix("tls_")) for name in TLS_PARAMETERS}
    return endpoints, tls_from(endpoints, flags)


def _named_endpoints(given: str | None) -> tuple[str, ...]:
    for source, text in (
        ("--endpoints", given),
        ("RAFTKV_ENDPOINTS", variable("RAFTKV_ENDPOINTS")),
        ("ETCDCTL_ENDPOINTS", variable("ETCDCTL_ENDPOINTS")),
    ):
        if text is not None:
            endpoints = tuple(split_list(text))
            if endpoints:
                _check_endpoints(endpoints, source)
                return endpoints
            if text is given:
                raise click.BadParameter("names no endpoint", param_hint="--endpoints")
    return ()


def _local_cluster() -> tuple[tuple[str, ...], Mapping[str, str]]:
    """The endpoints of the running local cluster, else the default one, and its files for TLS by option."""
    from raftkv.local.control import running_endpoints, running_layout

    layout = running_layout()
    files = {} if layout is None else layout.client_files()
    # With a scheme, because the environment may name certificates for another cluster.
    scheme = "https" if files else "http"
    return tuple(f"{scheme}://{each}" for each in running_endpoints()) or (DEFAULT_ENDPOINT,), files


def _check_endpoints(endpoints: tuple[str, ...], source: str) -> None:
    """Raise ConfigError, which names the source, if one of the texts is not an endpoint."""
    from raftkv.client.connections.addresses import parse_endpoint, refuse_credentials

    refuse_credentials(",".join(endpoints), source)
    for each in endpoints:
        parse_endpoint(each, source, tls=each.lower().startswith("https://"))


output_option = click.option(
    "-o",
    "-w",
    "--output",
    "--write-out",
    "output",
    type=click.Choice(CLIENT_FORMATS),
    envvar=["RAFTKV_OUTPUT", "ETCDCTL_WRITE_OUT"],
    help="Form of the answer.  [default: simple]",
)


def output_from(given: str | None) -> str:
    """The output format. `given` is the value of the command's own option."""
    return _shared_option("output", given) or "simple"


def _shared_option(name: str, own_value: Any) -> Any:
    """The value of a shared option.

    It comes from the flag after the command's name, else from the flag before the name, else from the variable.

    Args:
        name: the option's parameter.
        own_value: what click found for the command itself.
    """
    context = click.get_current_context()
    group_options = context.find_object(dict) or {}
    # If `own_value` comes from a variable, ignore it: the group has read the same variable, and a flag of the group is
    # stronger than a variable.
    is_flag_given = context.get_parameter_source(name) is ParameterSource.COMMANDLINE
    return (own_value if is_flag_given else None) or group_options.get(name)


_SHARED_OPTIONS: tuple[Callable[[Callable[..., Any]], Callable[..., Any]], ...] = (
    click.option(
        "--endpoints",
        metavar="HOST:PORT,…",
        help="Where the cluster is. [env: RAFTKV_ENDPOINTS, ETCDCTL_ENDPOINTS; default: the running local cluster, "
        f"else {DEFAULT_ENDPOINT}]",
    ),
    output_option,
    click.option(
        "--timeout",
        "--command-timeout",
        "timeout_s",
        type=Duration(),
        envvar=["RAFTKV_TIMEOUT", "ETCDCTL_COMMAND_TIMEOUT"],
        help="Limit for the whole call, retries included.  [default: 5s]",
    ),
    click.option("--hex", "hex_", is_flag=True, help="Show keys and values in hexadecimal."),
    *passwords.OPTIONS,
    *TLS_OPTIONS,
)
_SHARED_PARAMETERS = ("endpoints", "output", "timeout_s", "hex_", *passwords.PARAMETERS, *TLS_PARAMETERS)


def client_options(function: Callable[..., R]) -> Callable[..., R]:
    """Add the shared options to the group `raftkv`. Their values are stored in `ctx.obj`, for its commands."""

    @functools.wraps(function)
    def with_options(*args: Any, **kwargs: Any) -> R:
        context = click.get_current_context()
        context.obj = {name: kwargs.pop(name) for name in _SHARED_PARAMETERS}
        return function(*args, **kwargs)

    return _add_shared_options(with_options)


def client_command(function: Callable[..., R]) -> Callable[..., R]:
    """Add the shared options to a command. Its function gets them as one `Settings`, its first argument."""

    @functools.wraps(function)
    def with_settings(*args: Any, **kwargs: Any) -> R:
        options: dict[str, Any] = {name: _shared_option(name, kwargs.pop(name)) for name in _SHARED_PARAMETERS}
        # Variables are named like parameters, but without `tls_` and `_s`: RAFTKV_CACERT is for `tls_cacert`.
        set_options = [name.removeprefix("tls_").removesuffix("_s") for name, value in options.items() if value]
        for warning in environment.misspelling_warnings(set_options, os.environ):
            click.echo(f"Warning: {warning}", err=True)
        endpoints, tls_settings = connection_from(options)
        settings = Settings(
            endpoints=endpoints,
            output=options["output"] or "simple",
            timeout_s=options["timeout_s"] or 5.0,
            hex=bool(options["hex_"]),
            tls_settings=tls_settings,
            credentials=passwords.credentials_from(options),
        )
        return function(settings, *args, **kwargs)

    return _add_shared_options(with_settings)


def _add_shared_options(function: Callable[..., R]) -> Callable[..., R]:
    for option in reversed(_SHARED_OPTIONS):
        function = option(function)
    return function
