"""The tables that `status`, `member list` and `doctor` print for a person at a terminal."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Sequence

from raftkv._pb.cluster_pb2 import Member, MemberListRequest
from raftkv._pb.maintenance_pb2 import StatusResponse
from raftkv.cli.common.calls import NodeClient, endpoint_addresses, query_endpoints
from raftkv.cli.common.options import Settings
from raftkv.cli.printing import output
from raftkv.client.for_cli import AuthError, ConfigError, RaftkvError, methods, parse_endpoint, version_text

NO_ANSWER = "no answer"
# The role that is shown for a member that denies its status to this user. etcd 3.5.30 shows its status only to root.
NEEDS_ROOT = "needs root"


def status_lines(settings: Settings, addresses: Sequence[str], responses: dict[str, StatusResponse]) -> list[str]:
    """Return a table with a row for each address, including those that have no response."""
    answers = query_endpoints(
        _impatient(settings), list(responses), lambda node: node.call(methods.MEMBER_LIST, MemberListRequest())
    )
    # Combine the member lists of all nodes to find the names, because the endpoints may belong to different clusters.
    members = [member for _, answer in answers if not isinstance(answer, RaftkvError) for member in answer.members]
    name_by_id = {member.ID: member.name for member in members}
    name_by_address = {address: member.name for member in members for address in client_addresses(member)}
    rows = []
    for address in addresses:
        if (status := responses.get(address)) is None:
            rows.append([name_by_address.get(address, "-"), address, NO_ANSWER, *["-"] * 5, ""])
            continue
        name = name_by_id.get(status.header.member_id) or f"{status.header.member_id:x}"
        numbers = map(str, (status.raftTerm, status.raftIndex, status.raftAppliedIndex))
        size = output.format_size(status.dbSize)
        errors = ", ".join(status.errors)
        rows.append([name, address, role_of(status), version_text(status), size, *numbers, errors])
    columns = ("NAME", "ENDPOINT", "ROLE", "VERSION", "DB SIZE", "TERM", "COMMIT", "APPLIED", "ERRORS")
    return role_table(columns, rows, right_aligned=(4, 5, 6, 7))


def member_lines(settings: Settings, members: Sequence[Member], standings: Sequence[str]) -> list[str]:
    """Return a table of the members, with the role and version that each reports."""
    # Query the given endpoints as well as the advertised addresses. Behind a port mapping, a member responds at a given
    # endpoint, but not at the address that it advertises.
    addresses = {*endpoint_addresses(settings), *(each for member in members for each in client_addresses(member)[:1])}
    answers = query_endpoints(_impatient(settings), list(addresses), NodeClient.status)
    statuses = {answer.header.member_id: answer for _, answer in answers if not isinstance(answer, RaftkvError)}
    refused = {address for address, answer in answers if isinstance(answer, AuthError)}
    rows = []
    for member, standing in zip(members, standings, strict=True):
        if (status := statuses.get(member.ID)) is not None:
            role = role_of(status)
            version = version_text(status)
        else:
            role = role_without_status(member, refused)
            version = "-"
            standing = standing or ("learner" if member.isLearner else "")
        urls = (",".join(member.peerURLs), ",".join(member.clientURLs) or "-")
        rows.append([member.name or "-", f"{member.ID:x}", role, version, *urls, standing])
    return role_table(("NAME", "ID", "ROLE", "VERSION", "PEER ADDRS", "CLIENT ADDRS", "STANDING"), sorted(rows))


def _impatient(settings: Settings) -> Settings:
    """Return `settings` with a third of the timeout, for requests whose results are optional in the table."""
    return dataclasses.replace(settings, timeout_s=settings.timeout_s / 3)


def client_addresses(member: Member) -> list[str]:
    """Return the `host:port` addresses that a member advertises to clients."""
    # etcd may advertise a Unix socket, which `parse_endpoint` rejects.
    with contextlib.suppress(ConfigError):
        return [parse_endpoint(url.rpartition("://")[2]) for url in member.clientURLs]
    return []


def role_of(status: StatusResponse) -> str:
    """Return the Raft role that a node reports in its status, or "no leader" if it is a voter that knows none."""
    if status.isLearner:
        return "learner"
    if not status.leader:
        return "no leader"
    return "leader" if status.leader == status.header.member_id else "follower"


def role_without_status(member: Member, refused: set[str]) -> str:
    """Return the text for the ROLE column of a member that has not reported its status.

    `refused` holds the addresses that have rejected the credentials.
    """
    if refused.intersection(client_addresses(member)):
        return NEEDS_ROOT
    return NO_ANSWER if member.clientURLs else "unstarted"


def role_table(columns: Sequence[str], rows: list[list[str]], right_aligned: Sequence[int] = ()) -> list[str]:
    """Format a table whose third column is a node's role, shown in colour. Omit the last column if it is empty."""
    width = len(columns) if any(row[-1] for row in rows) else len(columns) - 1
    cells = [[output.escaped(cell.encode()) for cell in row[:width]] for row in rows]
    for row in cells:
        row[2] = output.style(row[2], fg="red" if row[2] == NO_ANSWER else output.COLOURS.get(row[2]))
    titles = [output.style(title, bold=True) for title in columns[:width]]
    return output.plain_table(titles, cells, right_aligned=right_aligned)
