"""Implements `--guard KEY:TOKEN`, which allows a write only while a lock is held.

KEY is the key that the lock's holder has created. TOKEN is the holder's fencing token, the create revision of KEY.

Each guard is sent as a comparison in a transaction, so that it works with etcd too. raftkv's requests also have a
`guards` field for this purpose, but etcd would ignore that field and apply the write unconditionally.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import click

from raftkv.cli.common.options import INT64_MAX, Settings
from raftkv.cli.common.ranges import argument_bytes

if TYPE_CHECKING:
    from raftkv._pb import kv_pb2
    from raftkv.client import Guard

F = TypeVar("F", bound=Callable[..., Any])


class GuardType(click.ParamType):  # type: ignore[type-arg]  # generic only since click 8.4
    """Parses KEY:TOKEN, the format of the RAFTKV_GUARD variable set by `raftkv lock`. KEY may contain colons."""

    name = "guard"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Guard:
        """Convert the option's text to a guard."""
        from raftkv.client import Guard

        if isinstance(value, Guard):
            return value
        key, colon, token = str(value).rpartition(":")
        if not colon or not key or not token.isascii() or not token.isdigit():
            self.fail(f"{value!r} is not KEY:TOKEN, such as \"$RAFTKV_GUARD\" from 'raftkv lock'", param, ctx)
        if not 1 <= int(token) <= INT64_MAX:
            self.fail(f"{value!r}: the token must be a revision from 1 to {INT64_MAX}", param, ctx)
        return Guard(argument_bytes(key), int(token))


def guard_option(command: F) -> F:
    """Add the option --guard to a command. The command gets the guards as its parameter `guards`."""
    option: Callable[[F], F] = click.option(
        "--guard",
        "guards",
        type=GuardType(),
        multiple=True,
        metavar="KEY:TOKEN",
        help="Do nothing unless this lock is still held ($RAFTKV_GUARD under 'raftkv lock'); can be repeated.",
    )
    return option(command)


def commit_guarded(
    settings: Settings, request: kv_pb2.TxnRequest, guards: Sequence[Guard], long_task: str = ""
) -> kv_pb2.TxnResponse:
    """Commit `request` if the locks of all guards are still held. The check and the writes are one transaction.

    Args:
        settings: the options that all commands share, such as the endpoints.
        long_task: the label of a progress line, for a request whose work grows with the amount of data. If it is empty,
            the request is sent as an ordinary write.
    Raises:
        click.ClickException: a lock is no longer held. Nothing was written.
        InvalidRequest: the request deletes a range that contains the key of a guard.
    """
    from raftkv._pb import kv_pb2
    from raftkv.cli.common.calls import call_cluster
    from raftkv.client.for_cli import RoutingPurpose, methods, refuse_deleting_guards, unwrap_guarded, wrap_in_guards

    refuse_deleting_guards(request, [guard.key for guard in guards])
    guarded = wrap_in_guards(request, [kv_pb2.Guard(key=guard.key, token=guard.token) for guard in guards])
    if long_task:
        from raftkv.cli.long_calls import write_to_cluster

        response = write_to_cluster(settings, methods.TXN, guarded, long_task)
    else:
        response = call_cluster(settings, methods.TXN, guarded, RoutingPurpose.WRITE)
    if not response.succeeded:
        keys = ", ".join(guard.key.decode("utf-8", "backslashreplace") for guard in guards)
        raise click.ClickException(f"lock lost: {keys} is no longer held with this token; nothing was written")
    # Return the response to the caller's `request`, without the transaction that wraps it in the guards.
    return unwrap_guarded(request, response)
