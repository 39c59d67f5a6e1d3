"""The command `lost-writes`, which prints the writes that a LOST_WRITES alarm names, as a shell script or as JSON.

It reads them from a node's preserved data directory.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from raftkv.cli.common.errors import explain_missing_package
from raftkv.cli.common.options import output_option, resolve_output_format

if TYPE_CHECKING:
    from raftkv._pb.common_pb2 import Event

# The most operations that a node allows in one transaction by default.
_OPERATIONS_MAX = 128
# The largest transaction that a node allows by default.
_BYTES_MAX = 1536 * 1024
# The most bytes that an operation adds to a request, besides its key and value.
_FRAMING_BYTES = 16
_ESCAPES = {byte: f"\\x{byte:02x}" for byte in range(256) if not 32 <= byte < 127}
_ESCAPES |= {ord('"'): '\\"', ord("\\"): "\\\\", ord("\n"): "\\n"}
_SCRIPT_HEAD = """\
# Read this before you run it with sh: it overwrites what the cluster has written to these keys since.
# RAFTKV_ENDPOINTS names the cluster. Changes that belong to a lease are commented out.
set -e"""


@click.command("lost-writes")
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.option(
    "--from-revision",
    type=click.IntRange(min=1),
    metavar="REVISION",
    help="The first revision to export. Defaults to the first revision that the cluster lacks.",
)
@output_option
def command(directory: Path, from_revision: int | None, output: str | None) -> None:
    """Export the writes that a LOST_WRITES alarm names.

    DIR is the preserved-… directory that `raftkv alarm list` shows. The command prints a shell script that applies the
    lost writes again. Review the script before you run it, because it overwrites any newer values of its keys.

    The script has one transaction for each revision, or several if the revision exceeds 128 keys or 1.5 MiB. Keys with
    a lease, and deletions caused by a lease's expiry, are commented out. With `-o json`, the command prints one JSON
    line for each change instead.

    The command works on a temporary copy of DIR in TMPDIR. It does not modify DIR, and the node may keep running.
    """
    with explain_missing_package("reading preserved data"):
        from raftkv.server.recovery import preserved
    from raftkv.cli.printing.output import as_json, print_json
    from raftkv.cli.signals import exit_on_signals

    if from_revision is None:
        loss = preserved.load_loss(directory)
        if loss is None:
            raise click.UsageError(
                f"{directory} has not been compared with its cluster. Give the preserved-… directory that `raftkv "
                "alarm list` names, wait until its node has caught up, or give --from-revision"
            )
        click.echo(f"The cluster lacks {preserved.describe(loss)}.", err=True)
        if not loss.first_revision:
            return
        from_revision = loss.first_revision
    is_json = resolve_output_format(output) == "json"
    # `preserved.export` works on a temporary copy of the directory, which must also be removed on SIGTERM and SIGHUP.
    with exit_on_signals():
        revisions = preserved.export(directory, from_revision, lambda text: click.echo(f"Warning: {text}.", err=True))
        for number, (revision, events) in enumerate(revisions):
            if is_json:
                for event in events:
                    print_json(as_json(event) | ({"expired": True} if event.expired else {}))
                continue
            if not number:
                click.echo(_SCRIPT_HEAD)
            click.echo("\n".join(_script(revision, events)))


def _script(revision: int, events: Sequence[Event]) -> Iterator[str]:
    """Yield the lines of the shell script that apply the writes of one revision again."""
    yield f"\n# revision {revision}"
    batches: list[list[str]] = []
    room = 0
    # Keep only the last event of each key, because a transaction may write a key only once.
    for event in {event.kv.key: event for event in events}.values():
        key = _quoted(event.kv.key)
        operation = f"del -- {key}" if event.type == event.DELETE else f"put -- {key} {_quoted(event.kv.value)}"
        if event.expired:
            yield f"# its lease expired: {operation}"
        elif event.kv.lease:
            # The write is commented out. If the key of a lock were restored without its lease, the lock would be held
            # forever.
            yield f"# with lease {event.kv.lease:x}: {operation}"
        else:
            size = len(event.kv.key) + len(event.kv.value) + _FRAMING_BYTES
            if size > room or len(batches[-1]) == _OPERATIONS_MAX:
                batches.append([])
                room = _BYTES_MAX
            batches[-1].append(operation)
            room -= size
    for batch in batches:
        yield from ("raftkv txn <<'END'", "", *batch, "END")


def _quoted(data: bytes) -> str:
    """Return `data` as a quoted string of printable ASCII, in the syntax that `raftkv txn` reads."""
    return f'"{data.decode("latin-1").translate(_ESCAPES)}"'
