"""The `locks` command, which lists who holds each lock and who waits for it."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import click

from raftkv.cli.common.options import ClientCommand, Settings, client_command
from raftkv.cli.common.ranges import argument_bytes
from raftkv.cli.coordination.recipe_calls import with_client
from raftkv.cli.printing import fields, output
from raftkv.cli.printing.answers import print_answer
from raftkv.cli.printing.records import bytes_cell, bytes_json

if TYPE_CHECKING:
    from raftkv.dashboard.lock_holders import Contender, Lock

COLUMNS = ("NAME", "KIND", "STATE", "OWNER", "FENCE", "LEASE", "TTL")
_FIELDS = ("Name", "Kind", "State", "Owner", "Fence", "Lease", "TTL")


@click.command(cls=ClientCommand)
@click.argument("prefix", default="")
@client_command
def locks(settings: Settings, prefix: str) -> None:
    """List the locks, or those whose names begin with PREFIX, with their holders and waiters.

    The list includes elections, semaphores and the other recipes in which processes wait in line, and the claims of
    workers on the items of queues. It shows the state at a single revision.

    The command reads the names of all keys under PREFIX. Give a PREFIX if the cluster has many keys, or if you have
    permission to read only some keys. Do not confuse this command with `raftkv lock list`, which acquires a lock named
    "list".

    With `-o json`, each lock has the fields `name`, `kind`, `limit` and `queue`. Each entry of `queue` has the fields
    `owner`, `holds`, `mode`, `fence`, `lease` and `ttl`.
    """
    from raftkv.client import PermissionDenied
    from raftkv.dashboard.lock_holders import list_locks

    try:
        found = with_client(settings, lambda client: list_locks(client, argument_bytes(prefix)))
    except PermissionDenied as error:
        raise click.ClickException(f"{error.message}: give a PREFIX whose keys you may read") from None
    if not found:
        click.echo("no lock with this prefix is held" if prefix else "no lock is held", err=True)
    rows = [row for lock in found for row in _rows(settings, lock)]
    cells = zip(itertools.cycle(_FIELDS), itertools.chain.from_iterable(rows))
    print_answer(
        settings.output,
        simple=output.plain_table(COLUMNS, rows, right_aligned=(4, 6)) if rows else [],
        json={"locks": [_lock_json(lock) for lock in found]},
        fields=(f'"{name}" : {fields.quoted(cell)}' for name, cell in cells),
        table=(COLUMNS, rows),
    )


def _rows(settings: Settings, lock: Lock) -> Iterator[list[str]]:
    kind = lock.kind if lock.limit is None else f"{lock.kind} of {lock.limit}"
    for each in lock.queue:
        state = {True: "holds", False: "waits", None: "queued"}[each.holds]
        state += f" to {each.mode}" if each.mode else ""
        ttl = "-" if each.remaining_s is None else f"{each.remaining_s:.0f}s"
        owner = bytes_cell(settings, each.owner) or "-"
        yield [bytes_cell(settings, lock.name), kind, state, owner, str(each.fence), f"{each.lease:x}", ttl]


def _lock_json(lock: Lock) -> dict[str, Any]:
    queue = [_contender_json(each) for each in lock.queue]
    return {**bytes_json("name", lock.name), "kind": lock.kind, "limit": lock.limit, "queue": queue}


def _contender_json(each: Contender) -> dict[str, Any]:
    facts = {"holds": each.holds, "mode": each.mode, "fence": each.fence, "lease": f"{each.lease:x}"}
    return {**bytes_json("owner", each.owner), **facts, "ttl": each.remaining_s}
