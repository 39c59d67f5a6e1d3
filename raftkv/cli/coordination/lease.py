"""The commands `lease grant`, `revoke`, `keep-alive`, `timetolive` and `list`, with etcdctl's options and output.

`@client_command` adds the shared options, such as --endpoints and --output, and passes their values as `settings`.
The `RoutingPurpose` argument of `call_cluster` determines how the request is routed and retried. The default is READ.
`settings.output` is the output format. The default format, "simple", is plain text. `settings.hex` and `hex_` say
whether to show keys in hexadecimal.
"""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING, Any

import click

from raftkv.cli.common.options import ClientCommand, LeaseId, Settings, SuggestingGroup, TimeToLive, client_command
from raftkv.cli.printing import fields, output
from raftkv.cli.printing.answers import print_answer

if TYPE_CHECKING:
    from raftkv._pb import lease_pb2


class LeaseCommand(ClientCommand):
    """Accepts negative lease ids, such as -ff, which look like options."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Move negative ids to the end and put `--` before them, so that click parses them as arguments."""
        ids = [] if "--" in args else [word for word in args if re.fullmatch("-[0-9a-fA-F]+", word)]
        return super().parse_args(ctx, [*(word for word in args if word not in ids), "--", *ids] if ids else args)


class LeaseGroup(SuggestingGroup):
    """The `lease` command group and its aliases. The base class suggests a command for a misspelled name."""

    command_class = LeaseCommand
    aliases = {"ttl": "timetolive", "keepalive": "keep-alive", "ls": "list"}  # noqa: RUF012


@click.group(cls=LeaseGroup)
def lease() -> None:
    """Manage leases. When a lease expires, all keys attached to it are deleted in a single revision.

    Attach a key with `raftkv put KEY VALUE --lease ID`. Lease ids are hexadecimal, and negative ones keep their
    sign (-ff).
    """


@lease.command()
@click.argument("ttl", type=TimeToLive())
@client_command
def grant(settings: Settings, ttl: float) -> None:
    """Grant a lease that expires after TTL.

    TTL is a number of seconds, or a duration such as 2m or 1h. A TTL below the cluster's minimum is raised to that
    minimum.
    """
    from raftkv._pb import lease_pb2
    from raftkv.cli.common.calls import call_cluster
    from raftkv.client.for_cli import RoutingPurpose, methods

    # Send the TTL in both units: etcd reads only `TTL` (whole seconds), while raftkv prefers `ttl_ms`.
    request = lease_pb2.LeaseGrantRequest(TTL=math.ceil(ttl), ttl_ms=math.ceil(ttl * 1000))
    response = call_cluster(settings, methods.LEASE_GRANT, request, RoutingPurpose.WRITE)
    print_answer(
        settings.output,
        simple=[f"lease {response.ID:016x} granted with TTL({response.TTL}s)"],
        json={**output.as_json(response.header), "ID": response.ID, "TTL": response.TTL, "Error": response.error},
        fields=fields.format_lease(response),
        table=(("LEASE", "TTL"), [(f"{response.ID:016x}", str(response.TTL))]),
    )


@lease.command()
@click.argument("lease_id", metavar="LEASE", type=LeaseId())
@click.option("--force", is_flag=True, help="Also revoke a shared lease, which deletes all keys that share it.")
@client_command
def revoke(settings: Settings, lease_id: int, force: bool) -> None:
    """Revoke a lease and delete its keys.

    Keys that the SDK writes with a TTL share their leases. Such a lease is refused, so delete the key instead.
    """
    from raftkv._pb import lease_pb2
    from raftkv.cli.common.calls import call_cluster
    from raftkv.client.for_cli import RoutingPurpose, methods, refuse_if_shared

    if not force:
        refuse_if_shared(lease_id, "revoke", "--force")
    response = call_cluster(
        settings, methods.LEASE_REVOKE, lease_pb2.LeaseRevokeRequest(ID=lease_id), RoutingPurpose.WRITE
    )
    print_answer(
        settings.output,
        simple=[f"lease {lease_id:016x} revoked"],
        json=response,
        fields=fields.format_header(response.header),
        table=(("REVOKED", "REVISION"), [(f"{lease_id:016x}", str(response.header.revision))]),
    )


@lease.command("keep-alive")
@click.argument("lease_id", metavar="LEASE", type=LeaseId())
@click.option("--once", is_flag=True, help="Renew the lease once and exit.")
@click.option("--force", is_flag=True, help="Also renew a shared lease, which extends all keys that share it.")
@client_command
def keep_alive(settings: Settings, lease_id: int, once: bool, force: bool) -> int:
    """Keep a lease alive until Ctrl-C.

    Renews the lease every TTL/3, through any available node. Exits with code 1 if the lease expires or is revoked.
    Ctrl-C does not revoke the lease, but leaves it to expire.

    Keys that the SDK writes with a TTL share their leases. Such a lease is refused, so put the key again instead.
    """
    from raftkv.cli.coordination.lease_renewal import renewals
    from raftkv.client.for_cli import refuse_if_shared

    if not force:
        refuse_if_shared(lease_id, "renew", "--force")
    responses = renewals(settings, lease_id)
    click.get_current_context().call_on_close(responses.close)
    for response in responses:
        # `TTL` is in whole seconds, so it is 0 for a sub-second lease.
        is_alive = response.TTL > 0 or response.ttl_ms > 0
        if not is_alive and once:
            raise click.ClickException("etcdserver: requested lease not found")
        if not is_alive:
            # etcdctl prints the same text, but exits with code 0.
            click.echo(f"lease {lease_id:016x} expired or revoked.", err=settings.output != "simple")
            return 1
        print_answer(
            settings.output,
            simple=[f"lease {response.ID:016x} keepalived with TTL({response.TTL})"],
            json={**output.as_json(response.header), "ID": response.ID, "TTL": response.TTL},
            fields=fields.format_lease(response),
            table=(("LEASE", "TTL"), [(f"{response.ID:016x}", str(response.TTL))]),
        )
        if once:
            return 0
    raise AssertionError("unreachable: `renewals` stops only after reporting that the lease no longer exists")


@lease.command()
@click.argument("lease_id", metavar="LEASE", type=LeaseId())
@click.option("--keys", is_flag=True, help="Show the keys attached to the lease.")
@client_command
def timetolive(settings: Settings, lease_id: int, keys: bool) -> None:
    """Show the remaining time to live of a lease. (Alias: lease ttl.)"""
    from raftkv._pb import lease_pb2
    from raftkv.cli.common.calls import call_cluster
    from raftkv.client.for_cli import methods

    response = call_cluster(
        settings, methods.LEASE_TIME_TO_LIVE, lease_pb2.LeaseTimeToLiveRequest(ID=lease_id, keys=keys)
    )
    row = [f"{response.ID:016x}", str(response.grantedTTL), str(response.TTL)]
    if keys:
        row.append(" ".join(output.printable_text(key, hex_=settings.hex) for key in response.keys))
    print_answer(
        settings.output,
        simple=[_time_to_live_text(response, keys=keys, hex_=settings.hex)],
        json=_time_to_live_json(response),
        fields=fields.format_time_to_live(response),
        table=(("LEASE", "GRANTED", "REMAINING", "KEYS")[: len(row)], [row]),
    )


def _time_to_live_json(response: lease_pb2.LeaseTimeToLiveResponse) -> dict[str, Any]:
    """Convert the response to etcdctl's JSON format, whose field names differ from the protobuf names."""
    return {
        **output.as_json(response.header),
        "id": response.ID,
        "ttl": response.TTL,
        "granted-ttl": response.grantedTTL,
        "keys": output.base64_list(response.keys) or None,
    }


def _time_to_live_text(response: lease_pb2.LeaseTimeToLiveResponse, *, keys: bool, hex_: bool) -> bytes:
    if response.TTL < 0:
        return b"lease %016x already expired" % response.ID
    text = b"lease %016x granted with TTL(%ds), remaining(%ds)" % (response.ID, response.grantedTTL, response.TTL)
    if keys:
        text += b", attached keys([%s])" % b" ".join(output.all_shown(response.keys, hex_=hex_))
    return text


@lease.command("list")
@client_command
def list_(settings: Settings) -> None:
    """Show the ids of all leases."""
    from raftkv._pb import lease_pb2
    from raftkv.cli.common.calls import call_cluster
    from raftkv.client.for_cli import methods

    response = call_cluster(settings, methods.LEASE_LEASES, lease_pb2.LeaseLeasesRequest())
    ids = [f"{lease_status.ID:016x}" for lease_status in response.leases]
    print_answer(
        settings.output,
        simple=[f"found {len(ids)} leases", *ids],
        json={**output.as_json(response.header), "leases": [{"id": each.ID} for each in response.leases]},
        fields=fields.format_leases(response),
        table=(["LEASE"], ([each] for each in ids)),
    )
