"""The commands `member …` and `move-leader`."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from raftkv.cli.common import completers
from raftkv.cli.common.hints import with_connection
from raftkv.cli.common.options import ClientCommand, ClientGroup, Settings, client_command
from raftkv.cli.common.user_input import not_empty
from raftkv.cli.printing import fields, output
from raftkv.cli.printing.answers import is_read_by_person, print_answer
from raftkv.common.host_port import split_host_port
from raftkv.common.user_text import shell_word

if TYPE_CHECKING:
    from raftkv._pb import cluster_pb2
    from raftkv.client.for_cli import Method, RequestT, ResponseT

_COLUMNS = ("ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER")


@click.group(cls=ClientGroup)
def member() -> None:
    """List, add, remove and replace members."""


@member.command("list")
@client_command
def member_list(settings: Settings) -> None:
    """List the members.

    On a terminal, the command prints a table with roles and versions. In a pipe, or with `-o simple`, it prints the
    same lines as etcdctl.
    """
    response = _fetch_members(settings)
    rows = [
        (
            f"{member_info.ID:x}",
            "started" if member_info.name and member_info.clientURLs else "unstarted",
            member_info.name,
            ",".join(member_info.peerURLs),
            ",".join(member_info.clientURLs),
            str(member_info.isLearner).lower(),
        )
        for member_info in response.members
    ]
    # A member's "standing" is the reason why it cannot vote yet, such as "joining" for a learner that is still
    # catching up. etcdctl has no such column, so omit the column if no member has a standing.
    standings = [member_info.standing or ("joining" if member_info.joining else "") for member_info in response.members]
    lines = [", ".join((*row, standing) if standing else row) for row, standing in zip(rows, standings, strict=True)]
    if is_read_by_person(settings):
        from raftkv.cli.admin.node_tables import member_lines

        lines = member_lines(settings, response.members, standings)
    table: output.Table = _COLUMNS, rows
    if any(standings):
        table = (*_COLUMNS, "STANDING"), [(*row, standing) for row, standing in zip(rows, standings, strict=True)]
    print_answer(settings.output, simple=lines, json=response, fields=fields.format_members(response), table=table)


_peer_option = click.option(
    "--peer",
    "--peer-urls",
    "peer",
    required=True,
    metavar="HOST:PORT",
    help="The member's peer address, or several addresses separated by commas.",
)


@member.command("add")
@click.argument("name", callback=not_empty)
@_peer_option
@click.option("--learner", is_flag=True, help="Keep the member a learner until `raftkv member promote`.")
@client_command
def member_add(settings: Settings, name: str, peer: str, learner: bool) -> None:
    """Add the member NAME. It automatically becomes a voter once its node is running and has caught up."""
    from raftkv._pb import cluster_pb2
    from raftkv.client.for_cli import methods

    request = cluster_pb2.MemberAddRequest(peerURLs=_parse_peer_urls(peer), isLearner=learner, name=name)
    response = _write(settings, methods.MEMBER_ADD, request)
    peer_address = response.member.peerURLs[0].removeprefix("http://")
    # The new node may join through any member that has started. If this command uses a login or TLS, suggest a peer
    # address: the new node has no user, and --strict-auth requires one at the client port.
    has_login = settings.credentials is not None or settings.tls is not None
    urls = (each.peerURLs if has_login else each.clientURLs for each in response.members if each.clientURLs)
    join_url = next(urls, settings.endpoints)[0]
    node_command = (
        f"raftkv node --name {shell_word(name)} --data-dir DIR --listen-peer {shell_word(peer_address)} "
        f"--listen-client HOST:PORT --join {shell_word(join_url.removeprefix('http://'))}"
    )
    lines = [
        f"Member {response.member.ID:x} added to cluster {response.header.cluster_id:x}",
        f"Start its node, with a free address for clients:\n  {node_command}",
    ]
    if "https://" in peer_address + join_url:
        lines.append("Also pass its certificates, as for the other nodes: --cert-file, --peer-cert-file and so on.")
    if learner:
        promote = with_connection(f"`raftkv member promote {shell_word(name)}`").strip("`")
        lines.append(f"When it has caught up: {promote}")
    print_answer(settings.output, simple=lines, json=response)


@member.command("remove")
@click.argument("target", metavar="MEMBER", callback=not_empty, shell_complete=completers.members)
@client_command
def member_remove(settings: Settings, target: str) -> None:
    """Remove MEMBER: a name, or an id in hexadecimal."""
    from raftkv._pb import cluster_pb2
    from raftkv.client.for_cli import methods

    request = cluster_pb2.MemberRemoveRequest(ID=_resolve_member_id(settings, target, "MEMBER"))
    response = _write(settings, methods.MEMBER_REMOVE, request)
    done = f"Member {request.ID:x} removed from cluster {response.header.cluster_id:x}"
    hint = "Stop its node. Keep its data directory until the remaining members are healthy."
    print_answer(settings.output, simple=[done, hint], json=response)


@member.command("update")
@click.argument("target", metavar="MEMBER", callback=not_empty, shell_complete=completers.members)
@_peer_option
@client_command
def member_update(settings: Settings, target: str, peer: str) -> None:
    """Change the peer address of MEMBER."""
    from raftkv._pb import cluster_pb2
    from raftkv.client.for_cli import methods

    request = cluster_pb2.MemberUpdateRequest(
        ID=_resolve_member_id(settings, target, "MEMBER"), peerURLs=_parse_peer_urls(peer)
    )
    response = _write(settings, methods.MEMBER_UPDATE, request)
    done = f"Member {request.ID:x} updated in cluster {response.header.cluster_id:x}"
    hint = "Restart its node with that address as --listen-peer or --advertise-peer."
    print_answer(settings.output, simple=[done, hint], json=response)


@member.command("promote")
@click.argument("target", metavar="MEMBER", callback=not_empty, shell_complete=completers.members)
@client_command
def member_promote(settings: Settings, target: str) -> None:
    """Promote MEMBER from learner to voter. It must have caught up with the leader."""
    from raftkv._pb import cluster_pb2
    from raftkv.client.for_cli import methods

    request = cluster_pb2.MemberPromoteRequest(ID=_resolve_member_id(settings, target, "MEMBER"))
    response = _write(settings, methods.MEMBER_PROMOTE, request)
    done = f"Member {request.ID:x} promoted in cluster {response.header.cluster_id:x}"
    print_answer(settings.output, simple=[done], json=response)


@member.command("replace")
@click.argument("target", metavar="MEMBER", callback=not_empty, shell_complete=completers.members)
@client_command
def member_replace(settings: Settings, target: str) -> None:
    """Let MEMBER rejoin after its disk was lost or replaced.

    MEMBER is a name or a hexadecimal id. Use this command when `raftkv member list` shows the member as
    `store not on record`, which means that its data directory is not the one that the cluster has registered.
    """
    from raftkv._pb import cluster_pb2
    from raftkv.client.for_cli import methods

    request = cluster_pb2.MemberReplaceRequest(ID=_resolve_member_id(settings, target, "MEMBER"))
    response = _write(settings, methods.MEMBER_REPLACE, request)
    done = f"Member {request.ID:x} readmitted to cluster {response.header.cluster_id:x}"
    hint = with_connection("It will vote again once its node is running and has caught up; see `raftkv member list`.")
    print_answer(settings.output, simple=[done, hint], json=response)


@click.command(cls=ClientCommand)
@click.argument("target", callback=not_empty, shell_complete=completers.members)
@client_command
def move_leader(settings: Settings, target: str) -> None:
    """Transfer leadership to TARGET: a member's name, or its id in hexadecimal."""
    from raftkv._pb import maintenance_pb2
    from raftkv.cli.common.calls import call_cluster
    from raftkv.client.for_cli import RoutingPurpose, methods

    target_id = _resolve_member_id(settings, target, "TARGET")
    response = call_cluster(
        settings, methods.MOVE_LEADER, maintenance_pb2.MoveLeaderRequest(targetID=target_id), RoutingPurpose.LEADER
    )
    print_answer(settings.output, simple=[f"Leadership transferred to {target_id:x}"], json=response)


def _resolve_member_id(settings: Settings, target: str, argument_name: str) -> int:
    """Return the member id for `target`, a name or a hexadecimal id. `argument_name` is used in error messages."""
    members = _fetch_members(settings).members
    matching_ids = [member_info.ID for member_info in members if member_info.name == target]
    try:
        target_id = matching_ids[0] if matching_ids else int(target, 16)
    except ValueError:
        member_names = ", ".join(member_info.name or f"{member_info.ID:x}" for member_info in members)
        raise click.BadParameter(
            f"{target!r} is not a member; the members are {member_names}", param_hint=argument_name
        ) from None
    if not 0 <= target_id < 1 << 64:
        raise click.BadParameter(f"{target!r} does not fit in 64 bits", param_hint=argument_name)
    return target_id


def _parse_peer_urls(peer: str) -> list[str]:
    """Split the value of --peer into URLs. The scheme defaults to http://."""
    urls = [address if "://" in address else f"http://{address}" for address in peer.split(",")]
    for url in urls:
        if not split_host_port(url)[1].isdecimal():
            raise click.BadParameter(f"{url.partition('://')[2]!r} is not host:port", param_hint="--peer")
    return urls


def _write(settings: Settings, method: Method[RequestT, ResponseT], request: RequestT) -> ResponseT:
    from raftkv.cli.common.calls import call_cluster
    from raftkv.client.for_cli import RoutingPurpose

    return call_cluster(settings, method, request, RoutingPurpose.WRITE)


def _fetch_members(settings: Settings) -> cluster_pb2.MemberListResponse:
    from raftkv._pb import cluster_pb2
    from raftkv.cli.common.calls import call_cluster
    from raftkv.client.for_cli import methods

    return call_cluster(settings, methods.MEMBER_LIST, cluster_pb2.MemberListRequest())
