"""Chooses the endpoints that the commands `status`, `health`, `hash` and `defrag` query, with or without --cluster."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

import click

from raftkv._pb.cluster_pb2 import Member, MemberListRequest
from raftkv.cli.common.calls import call_cluster, endpoint_addresses
from raftkv.cli.common.options import Settings
from raftkv.client.for_cli import RoutingPurpose, methods, parse_endpoint

_RETRY_S = 0.2


def target_endpoints(settings: Settings, all_members: bool) -> list[str]:
    """Return one endpoint per cluster member if `all_members` is set, otherwise the configured endpoints.

    A member that has no client address yet is left out, and is named on stderr.

    Raises:
        click.ClickException: no member has a client address.
    """
    if not all_members:
        return list(endpoint_addresses(settings))
    members = _list_members(settings, is_awaited=lambda member: False)
    _name_members_without_address(members)
    return [endpoint_of(member) for member in members if member.clientURLs]


def health_targets(settings: Settings) -> tuple[list[str], list[Member]]:
    """Return one endpoint per cluster member, and the members that still have none after the command's timeout.

    A learner that awaits its promotion by an operator need not run yet. If it has no address, it is only named on
    stderr.

    Raises:
        click.ClickException: no member has a client address.
    """
    members = _list_members(settings, is_awaited=_is_missing)
    _name_members_without_address([member for member in members if not _is_missing(member)])
    return [endpoint_of(member) for member in members if member.clientURLs], list(filter(_is_missing, members))


def endpoint_of(member: Member) -> str:
    """Return the member's first client address. The member must have at least one."""
    # Drop http:// or https:// from the URL, so that this client's own TLS settings decide whether to use TLS.
    # The scheme may differ from those settings during a migration to TLS, when a member accepts both schemes.
    return parse_endpoint(member.clientURLs[0].rpartition("://")[2])


def name_of(member: Member) -> str:
    """Return the member's name, or a text with its ID if it has never been started."""
    return member.name or f"member {member.ID:x}"


def _is_missing(member: Member) -> bool:
    """Return whether the member should be running, but has no client address."""
    # A `joining` member is a learner only until it has caught up. A learner with a `standing` has been started.
    may_be_unstarted = member.isLearner and not member.joining and not member.standing
    return not member.clientURLs and not may_be_unstarted


def _name_members_without_address(members: Sequence[Member]) -> None:
    for member in members:
        if not member.clientURLs:
            click.echo(f"Warning: {name_of(member)} was not asked, because it has no client address yet", err=True)


def _list_members(settings: Settings, is_awaited: Callable[[Member], bool]) -> Sequence[Member]:
    """Return the members. Wait up to the command's timeout until one has a client address, and none `is_awaited`.

    The nodes of a cluster that has just been started publish their addresses only after its first election.

    Raises:
        click.ClickException: no member has a client address.
    """
    deadline = time.monotonic() + settings.timeout_s
    while True:
        members = call_cluster(settings, methods.MEMBER_LIST, MemberListRequest(), RoutingPurpose.INSPECTION).members
        has_address = any(member.clientURLs for member in members)
        if (has_address and not any(map(is_awaited, members))) or time.monotonic() >= deadline:
            break
        time.sleep(_RETRY_S)
    if not has_address:
        raise click.ClickException(
            f"no member was asked, because the node has learned no member's client address in {settings.timeout_s:g} s."
            " A new, restored or emptied node learns the addresses only while a majority of the cluster runs. Start the"
            " other nodes, or leave out --cluster. If they are running, `raftkv doctor` says why they do not serve"
        )
    return members
