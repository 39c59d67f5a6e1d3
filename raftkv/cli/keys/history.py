"""The command `history`, which lists the past changes of one key."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from raftkv.cli.common.completers import complete_keys
from raftkv.cli.common.options import ClientCommand, Int64, Settings, client_command
from raftkv.cli.common.ranges import argument_bytes
from raftkv.cli.printing import output
from raftkv.cli.printing.answers import print_answer

if TYPE_CHECKING:
    from raftkv.client import Event, KeyHistory

COLUMNS = ("REVISION", "CHANGE", "VERSION", "VALUE")


@click.command(cls=ClientCommand)
@click.argument("key", shell_complete=complete_keys)
@click.option(
    "--limit", type=Int64(least=0), default=20, show_default=True, help="Show at most this many changes; 0 means all."
)
@click.option("--rev", "revision", type=Int64(least=0), default=0, help="Leave out the changes after this revision.")
@click.option("--since-created", is_flag=True, help="Stop where the key was created, and do not search for deletions.")
@click.option("--keys-only", is_flag=True, help="Show changes without values.")
@client_command
def history(settings: Settings, key: str, **options: Any) -> None:
    """List the puts and deletions of a key, the newest first.

    A note on stderr says if --limit or a compaction has cut the list off. Values are escaped to fit one line. For the
    exact bytes, use the output format 'json', or `raftkv get --raw` with a --rev just before the next change.

    For this command, --timeout applies to each request, and defaults to 30 s.
    """
    from raftkv.cli.keys.pages import connect

    with connect(settings) as client:
        changes = client.history(argument_bytes(key), **options)
    columns = COLUMNS[:-1] if options["keys_only"] else COLUMNS
    rows = [_row(event, settings.hex)[: len(columns)] for event in changes]
    print_answer(
        settings.output,
        simple=output.plain_table(columns, rows, right_aligned=(0, 2)) if rows else [],
        json=_as_json(changes) if settings.output == "json" else None,
        table=(columns, rows),
    )
    if changes.more:
        click.echo(f"The limit was reached. For older changes, pass --rev {changes.events[-1].revision - 1}.", err=True)
    elif changes.compact_revision:
        click.echo(f"The history before revision {changes.compact_revision} has been compacted.", err=True)
    elif not changes:
        click.echo(f"No changes of {key!r} were found.", err=True)


def _row(event: Event, hex_: bool) -> tuple[str, ...]:
    version = str(event.item.version) if event.kind == "put" else "-"
    return str(event.revision), event.kind, version, output.printable_text(event.value, hex_=hex_)


def _as_json(changes: KeyHistory) -> dict[str, Any]:
    from raftkv._pb import kv_pb2

    return {
        "revision": changes.revision,
        "events": [{"kind": event.kind, "kv": kv_pb2.KeyValue(**asdict(event.item))} for event in changes],
        "more": changes.more,
        "compact_revision": changes.compact_revision,
    }
