"""The commands `alarm`, `defrag` and `snapshot`.

A command may return its exit code. Slow imports are inside the functions, to keep `--help` fast.
"""

from __future__ import annotations

import click

from raftkv.cli.admin import backup, restore
from raftkv.cli.common.options import ClientCommand, ClientGroup, Settings, client_command
from raftkv.cli.printing import fields, output
from raftkv.cli.printing.answers import print_answer


@click.group(cls=ClientGroup)
def alarm() -> None:
    """List or clear alarms."""


@alarm.command("list")
@client_command
def alarm_list(settings: Settings) -> None:
    """List the active alarms."""
    _show_alarms(settings, disarm=False)


@alarm.command("disarm")
@client_command
def alarm_disarm(settings: Settings) -> None:
    """Clear all alarms."""
    _show_alarms(settings, disarm=True)


def _show_alarms(settings: Settings, *, disarm: bool) -> None:
    """Print the active alarms. With `disarm`, clear them and print the cleared alarms."""
    from raftkv._pb import maintenance_pb2
    from raftkv.cli.common.calls import call_cluster
    from raftkv.client.for_cli import RoutingPurpose, methods

    # The request's default action lists the alarms.
    request = maintenance_pb2.AlarmRequest(all_types=True)
    if disarm:
        request.action = maintenance_pb2.AlarmRequest.DEACTIVATE
    response = call_cluster(settings, methods.ALARM, request, RoutingPurpose.WRITE if disarm else RoutingPurpose.READ)
    # `as_json` returns only the fields that etcd has, so the loop below adds `lost_writes`.
    document = output.as_json(response)
    alarm_names = {number: name for name, number in maintenance_pb2.AlarmType.items()}
    lines = []
    member_alarms = []
    for entry, shown in zip(response.alarms, document.get("alarms", ()), strict=True):
        # Fall back to the number, because a newer node may report an alarm type that this version does not know.
        name = alarm_names.get(entry.alarm, str(entry.alarm))
        member_alarms.append((entry.memberID, name))
        lines += [f"memberID:{entry.memberID} alarm:{name} ", *(f"  {loss.detail}" for loss in entry.lost_writes)]
        if entry.lost_writes:
            shown["lost_writes"] = list(entry.lost_writes)
    print_answer(
        settings.output, simple=lines, json=document, fields=fields.format_alarms(response.header, member_alarms)
    )


@click.command(cls=ClientCommand)
@click.option("--cluster", "all_members", is_flag=True, help="Defragment every member, not only the given endpoints.")
@client_command
def defrag(settings: Settings, all_members: bool) -> int:
    """Release each endpoint's unused disk space to the file system.

    Unless you set --timeout, the command gives up only after a minute without progress. etcd reports no progress, so on
    etcd the command waits until the server stops answering. You can interrupt the command and repeat it.

    A node needs about 50 MiB of free disk space for this, because it rewrites its data in parts.
    """
    from raftkv._pb import maintenance_pb2
    from raftkv.cli.admin.targets import target_endpoints
    from raftkv.cli.long_calls import call_each_endpoint
    from raftkv.client.for_cli import RaftkvError, methods

    failed = False
    request = maintenance_pb2.DefragmentRequest()
    addresses = target_endpoints(settings, all_members)
    for endpoint, result in call_each_endpoint(settings, addresses, methods.DEFRAGMENT, request, "defragmenting"):
        if isinstance(result, RaftkvError):
            failed = True
            click.echo(f"Error: {endpoint}: {result.message}", err=True)
        else:
            click.echo(f"Finished defragmenting member[{endpoint}]")
    return 1 if failed else 0


@click.group(cls=ClientGroup)
def snapshot() -> None:
    """Save, inspect, restore and export backups of the cluster's state."""


snapshot.add_command(backup.save)
snapshot.add_command(backup.confirm)
snapshot.add_command(restore.status)
snapshot.add_command(restore.restore)
snapshot.add_command(restore.export)
