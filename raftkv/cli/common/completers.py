"""Shell completion of keys, queues, members and nodes. If the cluster does not answer in time, nothing is offered."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from functools import wraps
from typing import TYPE_CHECKING

import click

from raftkv.cli.common.ranges import argument_bytes, argument_text

if TYPE_CHECKING:
    from raftkv.cli.common.options import Settings

# The timeout is short, because the user's prompt is blocked during the call.
CALL_TIMEOUT_S = 0.3
KEYS_MAX = 1000
"""If more keys than this match, offer no completions.

A truncated list would mislead the shell. Suppose the keys are "a1", "a2" and "b1". If the shell received only the first
two, it would wrongly insert their common prefix "a".
"""

Completer = Callable[[click.Context, click.Parameter, str], list[str]]


def _completer(list_candidates: Callable[[click.Context, str], Iterable[str]]) -> Completer:
    """Adapt a function that lists candidates to click's `shell_complete` callback interface."""

    @wraps(list_candidates)
    def complete(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
        # An error must never be printed into the user's prompt.
        with contextlib.suppress(Exception):
            return [candidate for candidate in list_candidates(ctx, incomplete) if candidate.startswith(incomplete)]
        return []

    return complete


@_completer
def complete_keys(ctx: click.Context, incomplete: str) -> Iterable[str]:
    """Return the keys that start with `incomplete`, from the cluster selected on the command line."""
    from raftkv._pb import kv_pb2
    from raftkv.cli.common.calls import call_cluster
    from raftkv.cli.common.ranges import parse_key_range
    from raftkv.client.for_cli import RoutingPurpose, methods

    start, end = parse_key_range(incomplete, range_end=None, prefix=True, from_key=False)
    request = kv_pb2.RangeRequest(key=start, range_end=end, keys_only=True, serializable=True, limit=KEYS_MAX)
    response = call_cluster(_settings(ctx), methods.RANGE, request, RoutingPurpose.STALE_READ)
    if response.more:
        return []
    # Shell arguments cannot contain NUL.
    return [argument_text(kv.key) for kv in response.kvs if b"\0" not in kv.key]


@_completer
def complete_queues(ctx: click.Context, incomplete: str) -> Iterable[str]:
    """Return the names of the queues that start with `incomplete`."""
    from raftkv.cli.common.calls import create_client, run_coroutine
    from raftkv.recipes.for_cli import find_queues

    async def find() -> list[bytes]:
        async with create_client(_settings(ctx)) as client:
            return [found.name for found in await find_queues(client, argument_bytes(incomplete))]

    # A queue and a priority queue may have the same name.
    return dict.fromkeys(argument_text(name) for name in run_coroutine(find()) if b"\0" not in name)


@_completer
def members(ctx: click.Context, incomplete: str) -> Iterable[str]:
    """Return the name of each member, or its hexadecimal id if it has no name."""
    from raftkv._pb import cluster_pb2
    from raftkv.cli.common.calls import call_cluster
    from raftkv.client.for_cli import methods

    return [
        member.name or f"{member.ID:x}"
        for member in call_cluster(_settings(ctx), methods.MEMBER_LIST, cluster_pb2.MemberListRequest()).members
    ]


@_completer
def nodes(ctx: click.Context, incomplete: str) -> Iterable[str]:
    """Return the node names of the cluster that `raftkv cluster` runs on this machine, including stopped nodes."""
    from raftkv.local import layout as layouts

    directory = ctx.params.get("directory") or layouts.default_directory()
    layout, _ = layouts.read_state_file(directory.expanduser().absolute())
    return [] if layout is None else layout.names


@_completer
def targets(ctx: click.Context, incomplete: str) -> Iterable[str]:
    """Return the possible targets of a `raftkv cluster` command: the node names, `leader`, `followers` and `all`."""
    ignored_param = ctx.command.params[0]
    empty_prefix = ""
    names = nodes(ctx, ignored_param, empty_prefix)
    return [*names, "leader", "followers", "all"] if names else []


def _settings(ctx: click.Context) -> Settings:
    """Build the client settings from the options typed so far.

    The settings are normally built when a command runs, but click runs no command during completion.
    """
    from raftkv.cli.common import passwords
    from raftkv.cli.common.options import Settings, resolve_credentials, resolve_endpoints_and_tls
    from raftkv.cli.common.tls import PARAMETERS as TLS_PARAMETERS

    # The root context has the options that precede the command's name.
    global_options = ctx.find_root().params
    option_values = {
        name: ctx.params.get(name) or global_options.get(name)
        for name in ("endpoints", *TLS_PARAMETERS, *passwords.PARAMETERS)
    }
    endpoints, tls_settings = resolve_endpoints_and_tls(option_values)
    return Settings(
        endpoints=endpoints,
        output="simple",
        timeout_s=CALL_TIMEOUT_S,
        hex=False,
        tls_settings=tls_settings,
        credentials=resolve_credentials(option_values, may_prompt=False),
    )
