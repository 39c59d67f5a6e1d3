"""The commands `snapshot save` and `confirm`. Slow imports are inside the functions, to keep `--help` fast."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from raftkv.cli.admin.quota import Size
from raftkv.cli.admin.restore import check_file_name
from raftkv.cli.common.options import ClientCommand, Settings, client_command
from raftkv.common import journal

if TYPE_CHECKING:
    from raftkv.client.for_cli import SnapshotPart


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
    "--allow-stale",
    is_flag=True,
    help="Save from the first node that answers, even without a quorum. The backup may then lack the latest writes.",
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
    allow_stale: bool,
    no_confirm: bool,
) -> None:
    """Save a backup to FILE. It has every write that was acknowledged before the command began.

    The backup comes from the first endpoint that reaches a quorum, for which each endpoint gets --timeout. If that node
    fails after it has begun to send, the command fails.

    The node reads all its data once before it starts sending. FILE appears, with mode 600, only when the backup is
    verified and on disk, so a failed save leaves no partial file.

    If FILE is "-", /dev/stdout or a named pipe, the backup is streamed to it, as in `raftkv snapshot save - | gzip >
    NEW_FILE`. A streamed backup is complete only if the exit code is 0, so keep the previous backup until then.

    With --keep, the command deletes only files with names such as 20260301T101500Z.backup, and the partial files of
    killed runs. The names give the time in UTC. A backup that is dated in the future counts as the oldest.

    If the disk is short of space, --keep deletes the oldest backups early and prints a warning. It never deletes the
    newest intact backup to make room. If it cannot make enough room, the command fails and deletes nothing.
    """
    from raftkv.cli.common.calls import endpoint_addresses
    from raftkv.cli.printing.file_output import file_writer, is_stream
    from raftkv.cli.signals import exit_on_signals
    from raftkv.client import Client
    from raftkv.client.for_cli import RaftkvError, confirm_backup, snapshot_for_backup

    if keep is None and min_free is not None:
        raise click.UsageError("--min-free needs --keep")
    if keep is not None and allow_stale:
        raise click.UsageError(
            "--allow-stale cannot be used with --keep, where stale backups would replace good ones; name a file"
        )
    # Turn SIGTERM and SIGHUP into exceptions, so that `file_writer` can remove the partial file. Use the blocking
    # `Client`, so that the file is written in the main thread, where a signal can interrupt it.
    arguments = settings.tls_and_login_arguments
    with (
        exit_on_signals(),
        Client(settings.endpoints, timeout=settings.timeout_s, discover="none", **arguments) as client,
    ):
        parts = snapshot_for_backup(client, endpoint_addresses(settings), compact=compact, allow_stale=allow_stale)
        if keep is None:
            with file_writer(file, overwrite=overwrite) as write:
                sender = _receive(settings, parts, write)
        else:
            file, sender = _save_in_directory(settings, parts, file, keep, min_free)
        if not no_confirm:
            # The backup is valid even if the node does not record it. etcd does not support the confirmation at all.
            with contextlib.suppress(RaftkvError):
                confirm_backup(client, sender)
    if not is_stream(file):
        click.echo(f"{journal.prefix(1, 'info')}Snapshot saved at {file}")


@click.command("confirm", cls=ClientCommand)
@client_command
def confirm(settings: Settings) -> None:
    """Tell the node that sent a backup that it is safely stored.

    Run this after `raftkv snapshot save - --no-confirm | ...` has succeeded, with the same endpoints. The node does
    not record an unconfirmed backup, so a failing pipe triggers the alert for overdue backups.

    Other clients, such as etcdctl, send no confirmation. The node records their backups once it has sent the last byte,
    even if the client then fails.
    """
    from raftkv._pb.maintenance_pb2 import ConfirmSnapshotRequest
    from raftkv.cli.common.calls import query_endpoints
    from raftkv.client.for_cli import RaftkvError, methods

    request = ConfirmSnapshotRequest()
    [(sender, result)] = query_endpoints(
        settings, [_find_sender(settings)], lambda node: node.call(methods.CONFIRM_SNAPSHOT, request)
    )
    if isinstance(result, RaftkvError):
        raise click.ClickException(f"{sender}: {result.message}; the node has not recorded the backup")


def _find_sender(settings: Settings) -> str:
    """Return the endpoint that has sent the latest unconfirmed backup.

    Raises:
        click.ClickException: there are several endpoints, and none that answers can have sent the backup.
    """
    from raftkv.cli.common.calls import NodeClient, endpoint_addresses, query_endpoints
    from raftkv.client.for_cli import RaftkvError

    addresses = endpoint_addresses(settings)
    if len(addresses) == 1:
        return addresses[0]
    results = query_endpoints(settings, addresses, NodeClient.status)
    statuses = {address: result for address, result in results if not isinstance(result, RaftkvError)}
    backups = {address: status.unconfirmed_backup for address, status in statuses.items()}
    if senders := [address for address, backup in backups.items() if backup.exists]:
        return min(senders, key=lambda address: backups[address].age_seconds)
    # A node of 0.11.0 does not say what it has sent. Of those nodes, a save has chosen the first that has a leader.
    for address, status in statuses.items():
        if status.leader and not status.HasField("unconfirmed_backup"):
            return address
    errors = "".join(f"; {address}: {result.message}" for address, result in results if isinstance(result, RaftkvError))
    raise click.ClickException(
        f"no endpoint reports a backup that awaits its confirmation; only a save with --no-confirm needs one{errors}"
    )


def _save_in_directory(
    settings: Settings, parts: Iterator[SnapshotPart], path: Path, keep: int, min_free: int | None
) -> tuple[Path, str]:
    """Save a backup in a directory, and delete the old ones. Return the new file and the endpoint that has sent it."""
    from raftkv._pb.kv_pb2 import RangeRequest
    from raftkv.cli.admin.backup_directory import BackupDirectory
    from raftkv.cli.common.calls import call_cluster
    from raftkv.cli.printing.file_output import file_writer
    from raftkv.client.for_cli import RaftkvError, methods

    directory = BackupDirectory(path, min_free)
    with directory.locked():
        # A cluster that refuses reads, as under a CORRUPT alarm, still sends backups. They must not displace good ones.
        try:
            call_cluster(settings, methods.RANGE, RangeRequest(key=b"health", count_only=True))
        except RaftkvError as error:
            raise click.ClickException(f"{error}; nothing was saved") from None
        with file_writer(directory.new_file, overwrite=not directory.new_file.is_symlink()) as write:
            sender = _receive(settings, parts, write, directory.make_room)
        directory.keep(keep)
    return directory.new_file, sender


def _receive(
    settings: Settings,
    parts: Iterator[SnapshotPart],
    write: Callable[[bytes], None],
    make_room: Callable[[int], None] = lambda size: None,
) -> str:
    """Receive the snapshot, and return the endpoint that has sent it.

    For each chunk, call `make_room` with the bytes that remain to be written, and then `write`.

    Raises:
        RaftkvError: no node could send the snapshot, or the node closed the stream.
        click.ClickException: the snapshot is incomplete, damaged or empty.
    """
    from raftkv.cli.printing.progress import progress
    from raftkv.client import SnapshotDamaged

    sender = ""
    received_bytes = 0
    with progress("saving", shown=settings.output != "json") as show_progress:
        try:
            for part in parts:
                sender = part.endpoint
                make_room(len(part.blob) + part.remaining_bytes)
                write(part.blob)
                received_bytes += len(part.blob)
                show_progress(received_bytes, received_bytes + part.remaining_bytes)
        except SnapshotDamaged as error:
            where = f"{sender}: " if sender else ""
            raise click.ClickException(f"{where}{error.message}; nothing was saved") from None
    return sender
