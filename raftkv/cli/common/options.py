"""Options shared by all client commands, plus custom click classes for commands, groups and parameter types.

A *client command* is one that calls the cluster, such as `put`. As in etcdctl, a shared option may appear before or
after the command name. If it appears in both places, the value after the command name wins.

The *SDK* is raftkv's client library, `raftkv.client`.
"""

from __future__ import annotations

import dataclasses
import difflib
import functools
import math
import os
import re
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

import click
from click.core import ParameterSource

from raftkv.cli.common import environment, passwords
from raftkv.cli.common.tls import OPTIONS as TLS_OPTIONS
from raftkv.cli.common.tls import PARAMETERS as TLS_PARAMETERS
from raftkv.cli.common.tls import TLSSettings, resolve_tls_settings
from raftkv.common.durations import parse_seconds
from raftkv.common.user_text import read_env_variable, split_list

if TYPE_CHECKING:
    from raftkv.client.for_cli import TLS, Credentials, ParsedUrl

R = TypeVar("R")

DEFAULT_ENDPOINT = "127.0.0.1:2379"
# The output formats of `raftkv cluster`.
FORMATS = ("simple", "json", "table")
# The output formats of the client commands, as in etcdctl.
CLIENT_FORMATS = (*FORMATS, "fields")
TTL_MAX_S = 9_000_000_000  # etcd's limit
INT64_MAX = (1 << 63) - 1


class ClientCommand(click.Command):
    """A command that calls the cluster. Its --help lists the shared options last."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the command's own options, then the shared ones."""
        write_options(self, ctx, formatter)


def write_options(command: click.Command, ctx: click.Context, formatter: click.HelpFormatter) -> None:
    """Write the options help in two sections: command-specific options, then shared options."""
    command_records: list[tuple[str, str]] = []
    shared_records: list[tuple[str, str]] = []
    for param in command.get_params(ctx):
        record = param.get_help_record(ctx) if isinstance(param, click.Option) else None
        if record is not None:
            (shared_records if param.name in _SHARED_PARAMETERS else command_records).append(record)
    for title, records in (("Options", command_records), ("Connection and output", shared_records)):
        if records:
            with formatter.section(title):
                formatter.write_dl(records)


class ClientGroup(click.Group):
    """A group of client commands."""

    command_class = ClientCommand


class SuggestingGroup(ClientGroup):
    """A group that supports command aliases and suggests the closest match for an unknown command."""

    aliases: Mapping[str, str] = {}  # alias -> command name
    # Maps a name that a newcomer may type, such as "rm", to the command to suggest instead.
    guesses: Mapping[str, str] = {}
    # Maps a suggested command, which is a value of `guesses`, to a sentence that is printed after the suggestion.
    notes: Mapping[str, str] = {}

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return the command with this name or alias."""
        return super().get_command(ctx, self.aliases.get(cmd_name, cmd_name))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Look up the command. If the name is unknown, fail with a "Did you mean" suggestion."""
        name = args[0] if args else ""
        command_names = [*self.list_commands(ctx), *self.aliases]
        if name == "help" and not ctx.resilient_parsing:
            _show_help(ctx, args[1:])
        if name and not name.startswith("-") and name not in command_names:
            close_matches = difflib.get_close_matches(name, command_names, n=1)
            close_matches = [self.guesses[name]] if name in self.guesses else close_matches
            suggestion = f" Did you mean {close_matches[0]!r}?" if close_matches else ""
            ctx.fail(f"no such command {name!r}.{suggestion} {self.notes.get(self.guesses.get(name, ''), '')}".rstrip())
        return super().resolve_command(ctx, args)


def _show_help(ctx: click.Context, words: list[str]) -> None:
    """Print the help of the subcommand that `words` begin with, such as "member add", and exit."""
    while words and not words[0].startswith("-") and isinstance(ctx.command, click.Group):
        name, command, words = ctx.command.resolve_command(ctx, words)
        assert command is not None
        ctx = click.Context(command, parent=ctx, info_name=name)
    click.echo(ctx.get_help())
    ctx.exit()


class Duration(click.ParamType):  # type: ignore[type-arg]  # generic only since click 8.4
    """Seconds as a plain number, or with units: 500ms, 5s, 2m, 1h, 1m30s."""

    name = "duration"

    def __init__(self, *, allow_zero: bool = False) -> None:
        """
        Args:
            allow_zero: whether 0 is allowed.
        """
        self._allows_zero = allow_zero

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Convert the option's text to seconds."""
        if isinstance(value, (int, float)):
            return float(value)
        seconds = parse_seconds(str(value))
        if seconds is None or (seconds == 0 and not self._allows_zero):
            lower_bound_text = "" if self._allows_zero else " above 0"
            self.fail(f"{value!r} is not a duration{lower_bound_text}, such as 5s or 500ms", param, ctx)
        return seconds


class TimeToLive(Duration):
    """The time to live of a lease, with the same upper limit as etcd's."""

    name = "ttl"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Convert the option's text to seconds."""
        seconds = super().convert(value, param, ctx)
        if seconds > TTL_MAX_S:
            self.fail(f"{value!r} is more than {TTL_MAX_S} seconds, the maximum TTL of a lease", param, ctx)
        return seconds


class Int64(click.ParamType):  # type: ignore[type-arg]  # generic only since click 8.4
    """An integer that fits into an int64 field of the API. Unlike `IntRange`, it does not show its limits in --help."""

    name = "integer"

    def __init__(self, least: int = -INT64_MAX - 1) -> None:
        self._range = click.IntRange(least, INT64_MAX)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Convert the option's text to a number."""
        return self._range.convert(click.INT.convert(value, param, ctx), param, ctx)


class LeaseId(click.ParamType):  # type: ignore[type-arg]  # generic only since click 8.4
    """A lease id in hexadecimal, the form in which etcdctl shows it."""

    name = "lease id"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Convert the option's text to a number. Negative ids have a minus sign, as in etcdctl."""
        if isinstance(value, int):
            return value
        if re.fullmatch(r"-?(0[xX])?[0-9a-fA-F]+", str(value)) is None:
            self.fail(f"{value!r} is not a lease id (hexadecimal, as 'lease grant' shows it)", param, ctx)
        number = int(str(value), 16)
        if number > INT64_MAX:
            self.fail(f"{value!r} is not a lease id: the maximum is {INT64_MAX:x}", param, ctx)
        if number < -INT64_MAX - 1:
            self.fail(f"{value!r} is not a lease id: the minimum is {-INT64_MAX - 1:x}", param, ctx)
        return number


@dataclasses.dataclass(frozen=True, slots=True)
class Settings:
    """The shared options of one command."""

    # The endpoints as the user wrote them, perhaps with http:// or https://.
    endpoints: tuple[str, ...]
    output: str  # one of CLIENT_FORMATS
    # The timeout for a whole call, including its retries.
    timeout_s: float
    # True if keys and values are shown in hexadecimal.
    hex: bool
    # The SDK's `TLS` object, and the equivalent environment variables.
    tls_settings: TLSSettings | None = None
    credentials: Credentials | None = None
    # True if neither a flag nor an environment variable has set `output`.
    is_output_default: bool = False
    # True if a flag or an environment variable has set `endpoints`.
    are_endpoints_given: bool = True
    is_timeout_default: bool = False

    @property
    def is_endpoint_default(self) -> bool:
        """Whether the command has fallen back to `DEFAULT_ENDPOINT`.

        This is False if the endpoints come from the user or from a running local cluster, or if the command has
        replaced them.
        """
        return not self.are_endpoints_given and self.endpoints == (DEFAULT_ENDPOINT,)

    @property
    def tls_and_login_arguments(self) -> dict[str, Any]:
        """The `tls`, `user` and `password` keyword arguments for an SDK client."""
        return {"tls": self.tls, **({} if self.credentials is None else dataclasses.asdict(self.credentials))}

    @property
    def tls(self) -> TLS | None:
        """The TLS settings for the SDK. None means no TLS."""
        return None if self.tls_settings is None else self.tls_settings.tls

    def child_environment(self, endpoints: Iterable[str]) -> dict[str, str]:
        """Return the environment variables that let a child process connect to the same cluster.

        Args:
            endpoints: the cluster's addresses, as HOST:PORT without a scheme.
        """
        scheme = "http" if self.tls_settings is None else "https"
        variables = {"RAFTKV_ENDPOINTS": ",".join(f"{scheme}://{endpoint}" for endpoint in endpoints)}
        if self.credentials is not None:
            variables |= {"RAFTKV_USER": self.credentials.user, "RAFTKV_PASSWORD": self.credentials.password}
        return variables if self.tls_settings is None else {**variables, **self.tls_settings.environment}


def resolve_endpoints_and_tls(options: Mapping[str, Any]) -> tuple[tuple[str, ...], TLSSettings | None]:
    """Return the endpoints and TLS settings, given the values of the shared options.

    The order of precedence for endpoints is: --endpoints, RAFTKV_ENDPOINTS, ETCDCTL_ENDPOINTS, a running local cluster
    started by `raftkv cluster up`, and finally `DEFAULT_ENDPOINT`.
    """
    if endpoints := _explicit_endpoints(options["endpoints"]):
        return endpoints, resolve_tls_settings(endpoints, options)
    endpoints, tls_files = _default_connection()
    tls_options = {name: options[name] or tls_files.get(name.removeprefix("tls_")) for name in TLS_PARAMETERS}
    return endpoints, resolve_tls_settings(endpoints, tls_options)


def resolve_credentials(options: Mapping[str, Any], *, may_prompt: bool = True) -> Credentials | None:
    """Return the user and the password. Those of a URL override the environment, but not the flags."""
    url = _explicit_url(options["endpoints"])
    if url is not None and url.user is not None and not options["user"]:
        options = {"user": url.user, "password": options["password"] or url.password}
    return passwords.credentials_from(options, may_prompt=may_prompt)


def _endpoints_text(flag_value: str | None) -> tuple[str, str]:
    """Return the name of the flag or variable that sets the endpoints, and its value. Both are "" if none does."""
    if flag_value is not None:
        # An empty environment variable is ignored, but an empty --endpoints is an error.
        if not split_list(flag_value):
            raise click.BadParameter("must list at least one endpoint", param_hint="--endpoints")
        return "--endpoints", flag_value.strip()
    values = ((name, read_env_variable(name)) for name in ("RAFTKV_ENDPOINTS", "ETCDCTL_ENDPOINTS"))
    return next(((name, text) for name, text in values if split_list(text)), ("", ""))


def _explicit_url(flag_value: str | None) -> ParsedUrl | None:
    """Return the `raftkv://` URL in --endpoints or an environment variable, or None if there is none."""
    source, text = _endpoints_text(flag_value)
    if not text:
        return None
    from raftkv.client.for_cli import ConfigError, is_url, parse_url

    if not is_url(text):
        return None
    url = parse_url(text, source)
    if url.namespace:
        problem = (
            "the URL has a path, which is a namespace, but commands always use whole keys and would reach outside it. "
            "Give the URL without its path, and write the namespace at the start of each key"
        )
        raise ConfigError(source, problem)
    if url.timeout_s is not None and not 0 < url.timeout_s < math.inf:
        raise ConfigError(source, "the URL's timeout must be a finite number of seconds above 0")
    return url


def _explicit_endpoints(flag_value: str | None) -> tuple[str, ...]:
    """Return the endpoints set by --endpoints or an environment variable, or () if there are none."""
    if (url := _explicit_url(flag_value)) is not None:
        return url.endpoints
    source, text = _endpoints_text(flag_value)
    if endpoints := tuple(split_list(text)):
        _check_endpoints(endpoints, source)
    return endpoints


def _default_connection() -> tuple[tuple[str, ...], Mapping[str, str]]:
    """Return the endpoints and TLS files of the running local cluster, or `DEFAULT_ENDPOINT` if none is running.

    The TLS files are keyed by option name: "cacert", "cert" and "key".
    """
    from raftkv.local.running import running_endpoints, running_layout

    layout = running_layout()
    tls_files = {} if layout is None else layout.client_files()
    # An explicit http:// keeps TLS off even if environment variables specify certificates for some other cluster.
    scheme = "https" if tls_files else "http"
    return tuple(f"{scheme}://{endpoint}" for endpoint in running_endpoints()) or (DEFAULT_ENDPOINT,), tls_files


def _check_endpoints(endpoints: tuple[str, ...], source: str) -> None:
    """Raise ConfigError if an endpoint is invalid. `source` is the flag or variable to mention in the message."""
    from raftkv.client.for_cli import parse_endpoint, refuse_credentials

    refuse_credentials(",".join(endpoints), source)  # rejects user:password@host
    for endpoint in endpoints:
        parse_endpoint(endpoint, source, tls=endpoint.lower().startswith("https://"))


output_option = click.option(
    "-o",
    "-w",
    "--output",
    "--write-out",
    "output",
    type=click.Choice(CLIENT_FORMATS),
    envvar=["RAFTKV_OUTPUT", "ETCDCTL_WRITE_OUT"],
    help="Output format.  [default: simple]",
)


def resolve_output_format(command_value: str | None) -> str:
    """Return the output format. `command_value` is the --output value that click parsed for the subcommand."""
    return _shared_option("output", command_value) or "simple"


def _shared_option(name: str, command_value: Any) -> Any:
    """Return the effective value of a shared option.

    The order of precedence is: a flag after the command name, a flag before the command name, the environment.

    Args:
        name: the option's parameter name.
        command_value: the value that click parsed for the subcommand.
    """
    context = click.get_current_context()
    # The options that precede the command name. The decorator `client_options` has stored them in `context.obj`.
    group_options = context.find_object(dict) or {}
    # Use `command_value` only if it came from a flag. In `raftkv -o json get`, click may fill `command_value` from
    # RAFTKV_OUTPUT, but `-o json` must win. If no flag is given at all, `group_options` has the environment's value.
    is_flag_given = context.get_parameter_source(name) is ParameterSource.COMMANDLINE
    return (command_value if is_flag_given else None) or group_options.get(name)


_SHARED_OPTIONS: tuple[Callable[[Callable[..., Any]], Callable[..., Any]], ...] = (
    click.option(
        "--endpoints",
        metavar="HOST:PORT,…",
        help="Cluster addresses. [env: RAFTKV_ENDPOINTS, ETCDCTL_ENDPOINTS; default: the running local cluster, "
        f"else {DEFAULT_ENDPOINT}]",
    ),
    output_option,
    click.option(
        "--timeout",
        "--command-timeout",
        "timeout_s",
        type=Duration(),
        envvar=["RAFTKV_TIMEOUT", "ETCDCTL_COMMAND_TIMEOUT"],
        help="Timeout for the whole call, retries included.  [default: 5s]",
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
    """Add the shared options to a command. The command receives their values in its first parameter, `settings`."""

    @functools.wraps(function)
    def with_settings(*args: Any, **kwargs: Any) -> R:
        options: dict[str, Any] = {name: _shared_option(name, kwargs.pop(name)) for name in _SHARED_PARAMETERS}
        # Warn about environment variables that look like a misspelled option, except for options that have a value.
        # A variable's name lacks the parameter's `tls_` prefix or `_s` suffix. For example, the variable for
        # `tls_cacert` is RAFTKV_CACERT.
        options_with_values = [name.removeprefix("tls_").removesuffix("_s") for name, value in options.items() if value]
        for warning in environment.misspelling_warnings(options_with_values, os.environ):
            click.echo(f"Warning: {warning}", err=True)
        endpoints, tls_settings = resolve_endpoints_and_tls(options)
        url = _explicit_url(options["endpoints"])
        timeout_s = options["timeout_s"] or (None if url is None else url.timeout_s)
        settings = Settings(
            endpoints=endpoints,
            output=options["output"] or "simple",
            timeout_s=timeout_s or 5.0,
            hex=bool(options["hex_"]),
            tls_settings=tls_settings,
            credentials=resolve_credentials(options),
            is_output_default=not options["output"],
            are_endpoints_given=bool(_explicit_endpoints(options["endpoints"])),
            is_timeout_default=not timeout_s,
        )
        return function(settings, *args, **kwargs)

    return _add_shared_options(with_settings)


def _add_shared_options(function: Callable[..., R]) -> Callable[..., R]:
    for option in reversed(_SHARED_OPTIONS):
        function = option(function)
    return function
