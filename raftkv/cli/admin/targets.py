"""Chooses the endpoints that the commands `status`, `health`, `hash` and `defrag` query, with or without --cluster."""

from __future__ import annotations

import time
from collections.abc import Sequence

import click

from raftkv._pb.cluster_pb2 import Member, MemberListRequest
from raftkv.cli.common.calls import call_cluster, endpoint_addresses
from raftkv.cli.common.options import Settings
from raftkv.client.for_cli import methods, parse_endpoint

_RETRY_S = 0.2


def target_endpoints(settings: Settings, all_members: bool) -> list[str]:
    """Return one endpoint per cluster member if `all_members` is set, otherwise the configured endpoints.

    A member that has no client address yet is left out, and is named on stderr.

    Raises:
        click.ClickException: no member has a client address.
    """
    if not all_members:
        return list(endpoint_addresses(settings))
    members = _list_members(settings)
    endpoints = [endpoint_of(member) for member in members if member.clientURLs]
    if not endpoints:
        raise click.ClickException(
            f"no member was asked, because the node has learned no member's client address in {settings.timeout_s:g} s."
            " A new, restored or emptied node learns the addresses only while a majority of the cluster runs. Start the"
            " other nodes, or leave out --cluster. If they are running, `raftkv doctor` says why they do not serve"
        )
    for member in members:
        if not member.clientURLs:
            click.echo(f"Warning: {name_of(member)} was not asked, because it has no client address yet", err=True)
    return endpoints


def endpoint_of(member: Member) -> str:
    """Return the member's first client address. The member must have at least one."""
    # Drop http:// or https:// from the URL, so that this client's own TLS settings decide whether to use TLS.
    # The scheme may differ from those settings during a migration to TLS, when a member accepts both schemes.
    return parse_endpoint(member.clientURLs[0].rpartition("://")[2])


def name_of(member: Member) -> str:
    """Return the member's name, or a text with its ID if it has never been started."""
    return member.name or f"member {member.ID:x}"


def _list_members(settings: Settings) -> Sequence[Member]:
    """Return the members. Wait up to the command's timeout until one of them has a client address.

    The nodes of a cluster that has just been started publish their addresses only after its first election.
    """
    deadline = time.monotonic() + settings.timeout_s
    while True:
        members = call_cluster(settings, methods.MEMBER_LIST, MemberListRequest()).members
        if any(member.clientURLs for member in members) or time.monotonic() >= deadline:
            return members
        time.sleep(_RETRY_S)
