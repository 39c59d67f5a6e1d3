"""The commands `snapshot save` and `confirm`. Slow imports are inside the functions, to keep `--help` fast."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import click

from raftkv.cli.admin.quota import Size
from raftkv.cli.admin.restore import check_file_name
from raftkv.cli.common.options import ClientCommand, Settings, client_command
from raftkv.common import journal

if TYPE_CHECKING:
    from raftkv.client.for_cli import Method, RaftkvError, RequestT, ResponseT


def _check_target(ctx: click.Context, param: click.Parameter, value: str) -> Path:
    is_directory = ctx.params["keep"] is not None
    kind = click.Path(exists=True, file_okay=False) if is_directory else click.Path(dir_okay=False, allow_dash=True)
    kind.convert(value, param, ctx)
    return Path(value) if is_directory else check_file_name(ctx, param, Path(value))


@click.command("save", cls=ClientCommand)
@click.argument("file", type=click.Path(allow_dash=True, readable=False), callback=_check_target)
@click.option("--overwrite", is_flag=True, help="Replace FILE if it exists.")
@click.option(
    "--keep",
    type=click.IntRange(min=1),
    metavar="N",
    is_eager=True,
    help="Treat FILE as a directory: save a backup with a timestamp as its name, and delete all but the newest N.",
)
@click.option(
    "--min-free",
    type=Size(),
    help="With --keep, leave this much of the disk free.  [default: 1G, or a third of a small disk]",
)
@click.option(
    "--compact",
    is_flag=True,
    help="Leave out the keys' history, which a restore discards anyway. etcd ignores this option.",
)
@click.option(
    "--no-confirm",
    is_flag=True,
    help="Do not tell the node that the backup succeeded; run `raftkv snapshot confirm` later.",
)
@client_command
def save(
    settings: Settings,
    file: Path,
    overwrite: bool,
    keep: int | None,
    min_free: int | None,
    compact: bool,
    no_confirm: bool,
) -> None:
    """Save a backup from the first endpoint to FILE. On a local cluster, the first endpoint is n1.

    The node reads all its data once before it starts sending. FILE appears, with mode 600, only when the backup is
    verified and on disk, so a failed save leaves no partial file.

    If FILE is "-", /dev/stdout or a named pipe, the backup is streamed to it, as in `raftkv snapshot save - | gzip >
    NEW_FILE`. A streamed backup is complete only if the exit code is 0, so keep the previous backup until then.

    With --keep, the node must have a quorum, so that stale backups cannot replace good ones. The command deletes only
    files with names such as 20260301T101500Z.backup, and the partial files of killed runs. The names give the time in
    UTC. A backup that is dated in the future counts as the oldest.

    If the disk is short of space, --keep deletes the oldest backups early and prints a warning. It never deletes the
    newest intact backup to make room. If it cannot make enough room, the command fails and deletes nothing.
    """
    from raftkv.cli.printing.file_output import file_writer, is_stream
    from raftkv.cli.signals import exit_on_signals

    if keep is None and min_free is not None:
        raise click.UsageError("--min-free needs --keep")
    # Turn SIGTERM and SIGHUP into exceptions, so that `file_writer` can remove the partial file.
    with exit_on_signals():
        if keep is None:
            with file_writer(file, overwrite=overwrite) as write:
                _receive(settings, compact, write)
        else:
            file = _save_in_directory(settings, file, keep, min_free, compact)
    if not no_confirm:
        # Tell the node that the backup is stored. An error is ignored, because the backup is valid even if the node
        # does not record it. etcd does not support this confirmation at all.
        _confirm(settings)
    if not is_stream(file):
        click.echo(f"{journal.prefix(1, 'info')}Snapshot saved at {file}")


@click.command("confirm", cls=ClientCommand)
@client_command
def confirm(settings: Settings) -> None:
    """Tell the first endpoint that its backup is safely stored.

    Run this after `raftkv snapshot save - --no-confirm | ...` has succeeded, with the same endpoints. The node does
    not record an unconfirmed backup, so a failing pipe triggers the alert for overdue backups.

    Other clients, such as etcdctl, send no confirmation. The node records their backups once it has sent the last byte,
    even if the client then fails.
    """
    if error := _confirm(settings):
        raise click.ClickException(f"{settings.endpoints[0]}: {error.message}; the node has not recorded the backup")


def _confirm(settings: Settings) -> RaftkvError | None:
    from raftkv._pb.maintenance_pb2 import ConfirmSnapshotRequest
    from raftkv.client.for_cli import methods

    return _call_node(settings, methods.CONFIRM_SNAPSHOT, ConfirmSnapshotRequest())


def _save_in_directory(settings: Settings, path: Path, keep: int, min_free: int | None, compact: bool) -> Path:
    from raftkv._pb.kv_pb2 import RangeRequest
    from raftkv.cli.admin.backup_directory import BackupDirectory
    from raftkv.cli.printing.file_output import file_writer
    from raftkv.client.for_cli import methods

    directory = BackupDirectory(path, min_free)
    with directory.locked():
        # Check with a linearizable read that the node has a quorum. A node that is cut off from its cluster still
        # serves backups, and those stale backups would displace the good ones.
        if error := _call_node(settings, methods.RANGE, RangeRequest(key=b"health", count_only=True)):
            raise click.ClickException(f"{settings.endpoints[0]}: {error.message}; nothing was saved")
        with file_writer(directory.new_file, overwrite=not directory.new_file.is_symlink()) as write:
            _receive(settings, compact, write, directory.make_room)
        directory.keep(keep)
    return directory.new_file


def _call_node(settings: Settings, method: Method[RequestT, ResponseT], request: RequestT) -> RaftkvError | None:
    """Make a call to the first endpoint only. Return the call's error, or None if the call succeeds."""
    from raftkv.cli.common.calls import endpoint_addresses, query_endpoints
    from raftkv.client.for_cli import RaftkvError

    [(_, result)] = query_endpoints(settings, endpoint_addresses(settings)[:1], lambda node: node.call(method, request))
    return result if isinstance(result, RaftkvError) else None


def _receive(
    settings: Settings,
    compact: bool,
    write: Callable[[bytes], None],
    make_room: Callable[[int], None] = lambda size: None,
) -> None:
    """Receive the snapshot from the first endpoint.

    For each chunk, call `make_room` with the bytes that remain to be written, and then `write`.

    Raises:
        RaftkvError: the node did not respond, or closed the stream.
        click.ClickException: the snapshot is incomplete, damaged or empty.
    """
    from raftkv.cli.printing.progress import progress
    from raftkv.client import Client, SnapshotDamaged
    from raftkv.client.for_cli import snapshot_for_backup

    # Use the blocking `Client`, so that `write` runs in the main thread, where a signal can interrupt it.
    with (
        Client(settings.endpoints[:1], **settings.tls_and_login_arguments) as client,
        progress("saving", shown=settings.output != "json") as show_progress,
    ):
        (endpoint,) = client.endpoints
        received_bytes = 0
        try:
            for chunk in snapshot_for_backup(client, endpoint, compact=compact):
                make_room(len(chunk.blob) + chunk.remaining_bytes)
                write(chunk.blob)
                received_bytes += len(chunk.blob)
                show_progress(received_bytes, received_bytes + chunk.remaining_bytes)
        except SnapshotDamaged as error:
            raise click.ClickException(f"{endpoint}: {error.message}; nothing was saved") from None
