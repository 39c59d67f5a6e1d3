"""The commands `export` and `import`, which copy keys and values to and from a file."""

from __future__ import annotations

import contextlib
import dataclasses
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

import click

from raftkv.cli.common.completers import complete_keys
from raftkv.cli.common.errors import EXIT_PARTLY_WRITTEN, print_error
from raftkv.cli.common.options import ClientCommand, Int64, Settings, client_command
from raftkv.cli.common.ranges import argument_bytes
from raftkv.cli.common.user_input import stdin_bytes
from raftkv.cli.printing import output
from raftkv.cli.printing.answers import print_answer
from raftkv.cli.printing.progress import ShowProgress, progress
from raftkv.common import standard_streams

if TYPE_CHECKING:
    from raftkv.cli.keys.importer import Importer
    from raftkv.cli.keys.key_file import Entry, KeyFile


# ---- export ----


@click.command(cls=ClientCommand)
@click.argument("prefix", shell_complete=complete_keys)
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False, allow_dash=True), default="-")
@click.option("--rev", type=Int64(0), default=0, help="Export this revision; 0 means the latest.")
@click.option("--overwrite", is_flag=True, help="Replace FILE if it exists.")
@click.option("--dry-run", is_flag=True, help="Only count the keys and bytes.")
@client_command
def export(settings: Settings, prefix: str, file: Path, rev: int, overwrite: bool, dry_run: bool) -> None:
    """Write the keys that begin with PREFIX to FILE or stdout, as JSON Lines.

    Each line has the fields `key` and `value`, or `key_base64` and `value_base64` for data that is not text. A PREFIX
    of '' exports every key. All keys are read at one revision, and the export fails if that revision is compacted
    meanwhile. FILE appears only once it is complete.

    When you export to a pipe, check the exit code. After a failed read, the export writes a last line that
    `raftkv import` rejects. However, an export that a signal has stopped looks complete to `raftkv import`.

    For this command, --timeout applies to each request, and defaults to 30 s.
    """
    from raftkv.cli.printing.file_output import is_stream
    from raftkv.cli.signals import exit_on_signals

    if not file.name:
        raise click.BadParameter("must name a file, or - for stdout", param_hint="FILE")
    is_piped = is_stream(file) and not dry_run
    with exit_on_signals(), _writer(file, overwrite, dry_run) as write:
        summary = _export(settings, argument_bytes(prefix), rev, write, is_piped)
    text = f"{_keys(summary['keys'])} ({output.format_size(summary['bytes'])}) at revision {summary['revision']}"
    if summary["leased"]:
        text += f"; {summary['leased']:,} with a lease, which `import` skips without --with-leased"
    if is_piped:
        click.echo(f"exported {text}", err=True)
    else:
        _print_summary(settings, f"{'would export' if dry_run else 'exported'} {text}", summary, dry_run)


@contextlib.contextmanager
def _writer(file: Path, overwrite: bool, dry_run: bool) -> Iterator[Callable[[bytes], None]]:
    from raftkv.cli.printing.file_output import file_writer

    if dry_run:
        yield lambda data: None
    elif str(file) == "-" and not standard_streams.was_closed(1):
        # An export is text, so it may go to a terminal. `file_writer` would reject a terminal, as it does for backups.
        yield lambda data: click.echo(data, nl=False)
    else:
        with file_writer(file, overwrite=overwrite, noun="key export") as write:
            yield write


def _export(
    settings: Settings, prefix: bytes, revision: int, write: Callable[[bytes], None], is_piped: bool
) -> dict[str, int]:
    from raftkv.cli.keys.key_file import INCOMPLETE_LINE, format_line
    from raftkv.cli.keys.pages import connect, read_pages
    from raftkv.client import Compacted, RaftkvError

    summary = {"keys": 0, "bytes": 0, "leased": 0, "revision": revision}
    total = None
    with connect(settings) as client, _progress(settings, "exporting", not (is_piped and sys.stdout.isatty())) as show:
        try:
            for page in read_pages(client, prefix, revision=revision):
                lines = b"".join(format_line(kv.key, kv.value, kv.lease) for kv in page.kvs)
                write(lines)
                summary["keys"] += len(page.kvs)
                summary["bytes"] += len(lines)
                summary["leased"] += sum(kv.lease != 0 for kv in page.kvs)
                summary["revision"] = page.header.revision
                total = total or page.count
                show(summary["keys"], total)
        except RaftkvError as error:
            write(INCOMPLETE_LINE)
            reason = str(error)
            if isinstance(error, Compacted):
                advice = "choose a later --rev" if revision else "run it again, or compact less often"
                reason = f"revision {summary['revision']} has been compacted ({advice})"
            outcome = f"the output is incomplete after {_keys(summary['keys'])}" if is_piped else "nothing was saved"
            raise click.ClickException(f"{reason}; {outcome}") from None
    return summary


# ---- import ----


@click.command("import", cls=ClientCommand)
@click.argument("file", type=click.Path(path_type=Path, exists=True, dir_okay=False, allow_dash=True), required=False)
@click.option("--dry-run", is_flag=True, help="Check everything and count the changes, but write nothing.")
@click.option("--prefix", default="", metavar="PREFIX", help="Import only the keys that begin with PREFIX.")
@click.option(
    "--to",
    metavar="PREFIX",
    help="Replace --prefix in each key with PREFIX. Without --prefix, prepend PREFIX to each key.",
)
@click.option("--skip-existing", is_flag=True, help="Never change a key that exists.")
@click.option("--with-leased", is_flag=True, help="Also import keys that had a lease. They will never expire.")
@click.option(
    "--format",
    "file_format",
    type=click.Choice(["raftkv", "etcd", "consul"]),
    help="The format of FILE.  [default: detected]",
)
@client_command
def import_(settings: Settings, file: Path | None, dry_run: bool, **options: Any) -> int:
    """Write the keys in FILE or stdin to the cluster.

    The input is the output of `raftkv export`, `etcdctl get -w json` or `consul kv export`, and may be pretty-printed.
    You need permission to read and write the keys, and $TMPDIR needs room for a copy of the input. The input may
    have any size, but one entry is limited to 96 MiB.

    A key that exists with a different value is overwritten and detached from its lease. A key that already has the same
    value is left alone, and no key is deleted. The command skips keys that had a lease when they were exported, and
    drops Consul's flags. It prints a warning in both cases.

    Before it writes, the command checks the whole input, including permissions and the cluster's size limits, and
    reports the first bad line. It rejects input that has two different values for one key. It also rejects etcdctl
    output in which no key has a value, because that is what --keys-only prints. If the values really are empty, pass
    `--format etcd`.

    An import is not atomic: it writes up to 128 keys per transaction, in key order. If it is stopped, it reports how
    many keys it has written, and is safe to repeat.

    For this command, --timeout applies to each request, and defaults to 30 s.
    """
    import sqlite3

    from raftkv.cli.keys.importer import Importer
    from raftkv.cli.keys.json_stream import BadInput
    from raftkv.cli.keys.key_file import KeyFile
    from raftkv.cli.keys.pages import connect
    from raftkv.client import RaftkvError

    name = "stdin" if file is None or str(file) == "-" else str(file)
    with (
        _open(file) as source,
        connect(settings) as client,
        contextlib.closing(Importer(client, skip_existing=options["skip_existing"])) as importer,
    ):
        try:
            with _progress(settings, "reading") as show:
                key_file = KeyFile(source, options["file_format"])
                importer.load(_selected(key_file, importer, options), show)
            with _progress(settings, "checking") as show:
                importer.check(show)
        except (BadInput, RaftkvError) as error:
            where = f"{name}, " if isinstance(error, BadInput) else ""
            raise click.ClickException(f"{where}{error}; nothing was written") from None
        except sqlite3.OperationalError as error:
            raise click.ClickException(f"cannot copy {name} to $TMPDIR: {error}; nothing was written") from None
        for warning in sorted(key_file.warnings):
            click.echo(f"Warning: {warning}", err=True)
        if not dry_run and (exit_code := _write(settings, importer)):
            return exit_code
    counts = dataclasses.asdict(importer.counts)
    text = ", ".join(f"{count:,} {kind}" for kind, count in counts.items() if count or kind != "skipped")
    _print_summary(settings, f"dry run: would be {text}" if dry_run else text, counts, dry_run)
    return 0


def _open(file: Path | None) -> contextlib.AbstractContextManager[BinaryIO]:
    if file is not None and str(file) != "-":
        return file.open("rb")
    source = stdin_bytes()
    if source is None or (file is None and (source.isatty() or not source.peek(1))):
        raise click.UsageError("FILE is missing, and there is nothing on stdin")
    return contextlib.nullcontext(source)


def _selected(key_file: KeyFile, importer: Importer, options: dict[str, Any]) -> Iterator[Entry]:
    """Yield the entries that --prefix and --with-leased select, with their keys renamed according to --to."""
    from raftkv.cli.keys.json_stream import BadInput

    prefix = argument_bytes(options["prefix"])
    new_prefix = prefix if options["to"] is None else argument_bytes(options["to"])
    for entry in key_file:
        if not entry.key.startswith(prefix):
            importer.counts.skipped += 1
        elif entry.is_leased and not options["with_leased"]:
            # Skip a leased key, because an imported key has no lease. An imported lock key would hold its lock forever.
            importer.counts.skipped += 1
            key_file.warnings.add("keys that had a lease are skipped; --with-leased imports them as permanent keys")
        elif new_prefix == prefix:
            yield entry
        elif key := new_prefix + entry.key[len(prefix) :]:
            yield entry._replace(key=key)
        else:
            raise BadInput(entry.line, "the key is empty without its --prefix")


def _write(settings: Settings, importer: Importer) -> int:
    """Write the keys and return the exit code. After an error or an interruption, report how many were written."""
    from raftkv.cli.keys.json_stream import BadInput
    from raftkv.cli.signals import exit_on_signals
    from raftkv.client import OutcomeUnknown, RaftkvError

    try:
        with exit_on_signals(), _progress(settings, "writing") as show:
            importer.write(show)
    except (BadInput, RaftkvError, KeyboardInterrupt, SystemExit) as error:
        is_interrupted = not isinstance(error, Exception)
        is_in_doubt = is_interrupted or isinstance(error, OutcomeUnknown)
        total = importer.counts.created + importer.counts.changed
        print_error(
            f"{'interrupted' if is_interrupted else error}; wrote {'at least ' * is_in_doubt}{importer.written:,} of "
            f"{_keys(total)}; run the same import again to write the rest"
        )
        if is_interrupted:
            raise
        return EXIT_PARTLY_WRITTEN if importer.written or is_in_doubt else 1
    return 0


# ---- output ----


def _progress(settings: Settings, task: str, shown: bool = True) -> contextlib.AbstractContextManager[ShowProgress]:
    return progress(task, format_amount=_keys, shown=shown and settings.output != "json")


def _keys(count: int) -> str:
    return f"{count:,} key{'s' * (count != 1)}"


def _print_summary(settings: Settings, text: str, numbers: dict[str, int], dry_run: bool) -> None:
    print_answer(
        settings.output,
        simple=[text],
        json=numbers | {"dry_run": dry_run},
        fields=[f'"{name.capitalize()}" : {number}' for name, number in numbers.items()],
        table=([name.upper() for name in numbers], [list(map(str, numbers.values()))]),
    )
