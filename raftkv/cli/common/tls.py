"""Implements etcdctl's TLS options for client commands: --cacert, --cert and --key.

TLS is off by default. It is enabled by any of the following:

- One of the three flags. An http:// endpoint is then an error.
- An https:// endpoint. Without --cacert, gRPC's default root certificates are used.
- A variable that corresponds to one of the flags, such as RAFTKV_CACERT or ETCDCTL_CACERT. These variables are
  ignored if all endpoints start with http://.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from raftkv.common.user_text import read_env_variable

if TYPE_CHECKING:
    from raftkv.client.for_cli import TLS

# Option name -> (field name in the SDK's `TLS` class, help text).
_FILE_OPTIONS = {
    "cacert": ("ca", "The CA certificates used to verify the servers."),
    "cert": ("cert", "The client certificate."),
    "key": ("key", "The client certificate's private key."),
}
# The names under which click passes the options to a command, such as "tls_cacert".
PARAMETERS = tuple(f"tls_{name}" for name in _FILE_OPTIONS)


def _not_empty(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    if value == "":
        raise click.BadParameter("is empty; it takes the path of a PEM file", ctx, param)
    return value


# The decorators that add the three options to a click command.
OPTIONS: tuple[Callable[[Callable[..., Any]], Callable[..., Any]], ...] = tuple(
    click.option(
        f"--{name}",
        f"tls_{name}",
        metavar="FILE",
        callback=_not_empty,
        help=f"For TLS: {text[0].lower()}{text[1:]} [env: RAFTKV_{name.upper()}, ETCDCTL_{name.upper()}]",
    )
    for name, (_, text) in _FILE_OPTIONS.items()
)


@dataclasses.dataclass(frozen=True, slots=True)
class TLSSettings:
    """How a command uses TLS."""

    tls: TLS
    environment: Mapping[str, str]
    """Environment variables that pass the same certificate files on to a child process."""


def resolve_tls_settings(endpoints: Sequence[str], flag_values: Mapping[str, str | None]) -> TLSSettings | None:
    """Return the TLS settings, from flags, environment and endpoints, or None for no TLS.

    Args:
        endpoints: as the user wrote them, perhaps with http:// or https://.
        flag_values: the value of each flag, keyed by the names in `PARAMETERS`.
    Raises:
        click.UsageError: a file is missing or not valid. The message names its flag or variable.
    """
    # Both dicts are keyed by option name. A source is the flag or environment variable that supplied the path.
    paths = {}
    sources = {}
    for name in _FILE_OPTIONS:
        path = flag_values[f"tls_{name}"]
        if path is not None:
            paths[name] = path
            sources[name] = f"--{name}"
            continue
        for source in (f"RAFTKV_{name.upper()}", f"ETCDCTL_{name.upper()}"):
            if value := read_env_variable(source):
                paths[name] = value
                sources[name] = source
                break
    given_flags = [f"--{name}" for name in _FILE_OPTIONS if sources.get(name) == f"--{name}"]
    if given_flags:
        for endpoint in endpoints:
            if endpoint.startswith("http://"):
                raise click.UsageError(f"{given_flags[0]} is for TLS, but the endpoint {endpoint} does not use TLS")
    elif all(endpoint.startswith("http://") for endpoint in endpoints):
        return None
    if not paths and not any(endpoint.startswith("https://") for endpoint in endpoints):
        return None
    return _load(paths, sources)


def _load(paths: Mapping[str, str], sources: Mapping[str, str]) -> TLSSettings:
    """Load the certificate files. `paths` and `sources` are keyed by option name, such as "cacert"."""
    from raftkv.client.for_cli import TLS, ConfigError

    try:
        tls = TLS(**{field: paths.get(name) for name, (field, _) in _FILE_OPTIONS.items()})
    except ConfigError as error:
        name = next(name for name, (field, _) in _FILE_OPTIONS.items() if error.field == f"tls.{field}")
        problem = error.message.removeprefix(f"{error.field}: ")
        raise click.BadParameter(problem, param_hint=sources.get(name, f"--{name}")) from None
    return TLSSettings(tls, {f"RAFTKV_{name.upper()}": str(Path(path).absolute()) for name, path in paths.items()})
