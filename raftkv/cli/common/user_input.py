"""Validates arguments and stdin, so that an unset shell variable cannot accidentally overwrite or delete data."""

from __future__ import annotations

import sys
from io import BufferedReader
from typing import TYPE_CHECKING, cast

import click

if TYPE_CHECKING:
    from raftkv.cli.common.options import Settings


def stdin_bytes() -> BufferedReader | None:
    """Return stdin as a binary stream, or None if stdin is closed."""
    return None if sys.stdin is None else cast(BufferedReader, sys.stdin.buffer)


def not_empty(ctx: click.Context, param: click.Parameter, value: str) -> str:
    """Reject an empty argument. This is a click callback."""
    if not value.strip():
        raise click.BadParameter("must not be empty", ctx, param)
    return value


def confirm_delete_all(settings: Settings) -> None:
    """Ask for confirmation before deleting all keys in the cluster. An empty KEY with --prefix selects all keys.

    `settings` says how to reach the cluster. The prompt appears only on a terminal, so that scripts written for
    etcdctl keep working.

    Raises:
        click.ClickException: the user declined.
    """
    if not (sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()):
        return
    from raftkv._pb import kv_pb2
    from raftkv.cli.common.calls import call_cluster
    from raftkv.client.methods import RANGE

    # In etcd's API, the range from b"\0" to b"\0" covers all keys.
    count = call_cluster(settings, RANGE, kv_pb2.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)).count
    if count and not click.confirm(f"KEY is empty: delete all {count} keys of the cluster?", err=True):
        raise click.ClickException("nothing was deleted")
