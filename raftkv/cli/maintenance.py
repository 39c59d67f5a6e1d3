"""The commands `alarm`, `defrag` and `snapshot`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import click

from raftkv.cli import fields, restore
from raftkv.cli.options import ClientCommand, ClientGroup, Settings, client_command

if TYPE_CHECKING:
    from raftkv._pb import maintenance_pb2


@click.group(cls=ClientGroup)
def alarm() -> None:
    """List or clear alarms."""


@alarm.command("list")
@client_command
def alarm_list(settings: Settings) -> None:
    """List the alarms that are on."""
    _show_alarms(settings, disarm=False)


@alarm.command("disarm")
@client_command
def alarm_disarm(settings: Settings) -> None:
    """Clear all alarms."""
    _show_alarms(settings, disarm=True)


def _show_alarms(settings: Settings, *, disarm: bool) -> None:
    """Print the alarms that are on. With `disarm`, clear them, and print those that were cleared."""
    from raftkv._pb import maintenance_pb2
    from raftkv.cli import output
    from raftkv.cli.calls import call
    from raftkv.client.connections.routing import Purpose
    from raftkv.client.methods import ALARM

    request = maintenance_pb2.AlarmRequest()
    if disarm:
        request.action = maintenance_pb2.AlarmRequest.DEACTIVATE
    response = call(settings, ALARM, request, Purpose.WRITE if disarm else Purpose.READ)
    if settings.output == "json":
        output.print_json(output.as_json(response))
        return
    if settings.output == "fields":
        fields.show(fields.alarms(response.header, ((each.memberID, _alarm_name(each)) for each in response.alarms)))
        return
    for each in response.alarms:
        click.echo(f"memberID:{each.memberID} alarm:{_alarm_name(each)} ")


def _alarm_name(alarm: maintenance_pb2.AlarmMember) -> str:
    from raftkv._pb import maintenance_pb2

    return maintenance_pb2.AlarmType.Name(alarm.alarm)


@click.command(cls=ClientCommand)
@client_command
def defrag(settings: Settings) -> int:
    """Give unused disk space of each endpoint back to the file system."""
    from raftkv._pb import maintenance_pb2
    from raftkv.cli.calls import ask_each, call_endpoint, endpoints_of
    from raftkv.client.errors import RaftkvError
    from raftkv.client.methods import DEFRAGMENT

    def defragment(endpoint: str) -> maintenance_pb2.DefragmentResponse:
        return call_endpoint(settings, endpoint, DEFRAGMENT, maintenance_pb2.DefragmentRequest())

    failed = False
    for endpoint, answer in ask_each(endpoints_of(settings), defragment):
        if isinstance(answer, RaftkvError):
            failed = True
            click.echo(f"Error: {endpoint}: {answer.message}", err=True)
        else:
            click.echo(f"Finished defragmenting member[{endpoint}]")
    return 1 if failed else 0


def _check_file_name(ctx: click.Context, param: click.Parameter, value: Path) -> Path:
    """Refuse an empty FILE."""
    if not value.name:  # click has turned an empty argument into Path("."), the current directory
        raise click.BadParameter("must name a file, or - for stdout", ctx, param)
    return value


@click.group(cls=ClientGroup)
def snapshot() -> None:
    """Save the whole state to a file, look at it, and begin a new cluster with it."""


snapshot.add_command(restore.status)
snapshot.add_command(restore.restore)


@snapshot.command("save")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False, allow_dash=True), callback=_check_file_name)
@click.option("--overwrite", is_flag=True, help="Replace FILE if it exists.")
@client_command
def snapshot_save(settings: Settings, file: Path, overwrite: bool) -> None:
    """Save the state of the first endpoint to FILE, whole or not at all.

    With "-", /dev/stdout or a named pipe as FILE the backup goes there: raftkv snapshot save - | gzip > FILE. It is
    whole if the exit code is 0.
    """
    from raftkv.cli.backup_output import destination, is_stream
    from raftkv.cli.signals import exit_on_signals

    with exit_on_signals(), destination(file, overwrite=overwrite) as write:
        _receive_snapshot(settings, write)
    if not is_stream(file):
        click.echo(f"Snapshot saved at {file}")


def _receive_snapshot(settings: Settings, write: Callable[[bytes], None]) -> None:
    """Receive the snapshot from the first endpoint, and call `write` with each part.

    Raises:
        RaftkvError: the node did not answer, or ended the stream.
        click.ClickException: the snapshot is incomplete or damaged.
    """
    from raftkv.cli.progress import progress
    from raftkv.client import Client, SnapshotDamaged

    # `write` has to run in the main thread, so that a signal can interrupt it. `Client` allows that, because its event
    # loop runs in another thread.
    with (
        Client(settings.endpoints[:1], **settings.access) as client,
        progress("saving", shown=settings.output != "json") as show,
    ):
        (endpoint,) = client.endpoints
        size = 0
        try:
            for part in client.maintenance._snapshot_parts(endpoint, timeout=None):
                write(part.blob)
                size += len(part.blob)
                show(size, size + part.remaining_bytes)
        except SnapshotDamaged:
            raise click.ClickException(
                f"the snapshot from {endpoint} is damaged or incomplete; nothing was saved"
            ) from None
