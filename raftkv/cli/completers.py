"""Shell completion of keys, members and nodes. If the cluster does not answer in time, nothing is offered."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable
from functools import wraps
from typing import TYPE_CHECKING

import click

if TYPE_CHECKING:
    from raftkv.cli.options import Settings

CALL_TIMEOUT_S = 0.3  # the user waits at the prompt meanwhile
KEYS_MAX = 1000
"""If more keys match, none is offered: the shell would complete a prefix that the other keys may not have."""

Completer = Callable[[click.Context, click.Parameter, str], list[str]]


def _completer(find: Callable[[click.Context, str], Iterable[str]]) -> Completer:
    """Turn a function that finds candidates into one that click calls for `shell_complete`."""

    @wraps(find)
    def complete(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
        with contextlib.suppress(Exception):  # no error may appear at the prompt
            return [each for each in find(ctx, incomplete) if each.startswith(incomplete)]
        return []

    return complete


@_completer
def keys(ctx: click.Context, incomplete: str) -> Iterable[str]:
    """Keys of the cluster that the other options name."""
    from raftkv._pb import kv_pb2
    from raftkv.cli.calls import call
    from raftkv.cli.ranges import range_of
    from raftkv.client.connections.routing import Purpose
    from raftkv.client.methods import RANGE

    start, end = range_of(incomplete, None, prefix=True, from_key=False)
    request = kv_pb2.RangeRequest(key=start, range_end=end, keys_only=True, serializable=True, limit=KEYS_MAX)
    response = call(_settings(ctx), RANGE, request, Purpose.STALE_READ)
    if response.more:
        return []
    return [os.fsdecode(kv.key) for kv in response.kvs if b"\0" not in kv.key]  # no argument can have a zero byte


@_completer
def members(ctx: click.Context, incomplete: str) -> Iterable[str]:
    """Members by name, or by id if they have no name."""
    from raftkv._pb import cluster_pb2
    from raftkv.cli.calls import call
    from raftkv.client.methods import MEMBER_LIST

    return [
        each.name or f"{each.ID:x}"
        for each in call(_settings(ctx), MEMBER_LIST, cluster_pb2.MemberListRequest()).members
    ]


@_completer
def nodes(ctx: click.Context, incomplete: str) -> Iterable[str]:
    """Nodes of the cluster on this machine, running or not."""
    from raftkv.local import layout as layouts

    directory = ctx.params.get("directory") or layouts.default_directory()
    layout, _ = layouts.read_state_file(directory.expanduser().absolute())
    return [] if layout is None else layout.names


@_completer
def targets(ctx: click.Context, incomplete: str) -> Iterable[str]:
    """Nodes, and the words `leader`, `followers` and `all`."""
    names = nodes(ctx, ctx.command.params[0], "")
    return [*names, "leader", "followers", "all"] if names else []


def _settings(ctx: click.Context) -> Settings:
    """The settings of a client command. No command has run yet, so they are made from the options in `ctx`."""
    from raftkv.cli import passwords
    from raftkv.cli.options import Settings, connection_from
    from raftkv.cli.tls import PARAMETERS

    root = ctx.find_root().params  # options before the command's name
    given = {name: ctx.params.get(name) or root.get(name) for name in ("endpoints", *PARAMETERS, *passwords.PARAMETERS)}
    endpoints, tls_settings = connection_from(given)
    return Settings(
        endpoints=endpoints,
        output="simple",
        timeout_s=CALL_TIMEOUT_S,
        hex=False,
        tls_settings=tls_settings,
        credentials=passwords.credentials_from(given, may_ask=False),
    )
