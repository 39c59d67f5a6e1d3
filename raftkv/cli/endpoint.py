"""The commands `status`, `health` and `hash`. They ask each endpoint by itself, like `etcdctl endpoint …`."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

import click

from raftkv.cli import fields
from raftkv.cli.options import ClientCommand, Settings, client_command

if TYPE_CHECKING:
    from raftkv.client.errors import RaftkvError

_STATUS_COLUMNS = (
    *("ENDPOINT", "ID", "VERSION", "DB SIZE", "IS LEADER", "IS LEARNER"),
    *("RAFT TERM", "RAFT INDEX", "RAFT APPLIED INDEX", "ERRORS"),
)
_cluster_option = click.option(
    "--cluster", "all_members", is_flag=True, help="Ask every member, not only the given endpoints."
)


@click.command("status", cls=ClientCommand)
@_cluster_option
@client_command
def status(settings: Settings, all_members: bool) -> int:
    """Show the state of each endpoint."""
    from raftkv._pb import maintenance_pb2
    from raftkv.cli import output
    from raftkv.client.methods import STATUS

    answers, code = _ask_all(settings, all_members, STATUS, maintenance_pb2.StatusRequest())
    for address, answer in answers:
        if answer.exposure:
            click.echo(f"Warning: {address}: {answer.exposure}", err=True)
    if settings.output == "json":
        output.print_json([{"Endpoint": endpoint, "Status": output.as_json(answer)} for endpoint, answer in answers])
        return code
    if settings.output == "fields":
        fields.show(line for endpoint, answer in answers for line in fields.status(endpoint, answer))
        return code
    rows = [
        (
            endpoint,
            f"{answer.header.member_id:x}",
            answer.version,
            output.bytes_text(answer.dbSize),
            str(answer.leader == answer.header.member_id != 0).lower(),
            str(answer.isLearner).lower(),
            str(answer.raftTerm),
            str(answer.raftIndex),
            str(answer.raftAppliedIndex),
            ", ".join(answer.errors),
        )
        for endpoint, answer in answers
    ]
    if settings.output == "table":
        output.print_table(_STATUS_COLUMNS, rows)
    else:
        for row in rows:
            click.echo(", ".join(row))
    return code


@click.command("health", cls=ClientCommand)
@_cluster_option
@client_command
def health(settings: Settings, all_members: bool) -> int:
    """Check that each endpoint can serve: one linearizable read through each."""
    from raftkv._pb import cluster_pb2, kv_pb2
    from raftkv.cli import output
    from raftkv.cli.calls import ask_each, call_endpoint
    from raftkv.client.errors import AuthError, RaftkvError
    from raftkv.client.methods import MEMBER_LIST, RANGE

    def read_time_s(endpoint: str) -> float:
        started = time.perf_counter()
        try:
            call_endpoint(settings, endpoint, RANGE, kv_pb2.RangeRequest(key=b"health"))
        except AuthError as error:
            if error.code == "AUTH_FAILED":
                raise
            # A refusal does not prove that there is a quorum. This read does, and needs no permission.
            started = time.perf_counter()
            call_endpoint(settings, endpoint, MEMBER_LIST, cluster_pb2.MemberListRequest(linearizable=True))
        return time.perf_counter() - started

    answers = ask_each(_endpoints(settings, all_members), read_time_s)
    entries = []
    for endpoint, answer in answers:
        entry: dict[str, Any] = {"endpoint": endpoint}
        if isinstance(answer, RaftkvError):
            entry |= {"health": False, "took": "", "error": answer.message}
        else:
            entry |= {"health": True, "took": f"{answer * 1000:.6f}ms"}
        entries.append(entry)
    if settings.output == "json":
        output.print_json(entries)
    elif settings.output == "table":
        rows = [
            (each["endpoint"], str(each["health"]).lower(), each["took"], each.get("error", "")) for each in entries
        ]
        output.print_table(("ENDPOINT", "HEALTH", "TOOK", "ERROR"), rows)
    elif settings.output == "fields":
        fields.show(line for entry in entries for line in fields.health(entry))
    else:
        for entry in entries:
            if entry["health"]:
                click.echo(f"{entry['endpoint']} is healthy: a linearizable read took {entry['took']}")
            else:
                click.echo(f"{entry['endpoint']} is unhealthy: {entry['error']}", err=True)
    return 0 if all(entry["health"] for entry in entries) else 1


@click.command("hashkv", cls=ClientCommand)
@click.option(
    "--rev",
    type=click.IntRange(min=0),
    default=0,
    help="Compare the content of this revision; 0 is each endpoint's newest.",
)
@_cluster_option
@client_command
def hashkv(settings: Settings, rev: int, all_members: bool) -> int:
    """Compare the content hash of each endpoint. Endpoints with equal hashes of one revision have equal content."""
    from raftkv._pb import maintenance_pb2
    from raftkv.cli import output
    from raftkv.client.methods import HASH_KV

    answers, code = _ask_all(settings, all_members, HASH_KV, maintenance_pb2.HashKVRequest(revision=rev))
    if settings.output == "json":
        output.print_json([{"Endpoint": endpoint, "HashKV": output.as_json(answer)} for endpoint, answer in answers])
    elif settings.output == "table":
        output.print_table(("ENDPOINT", "HASH"), [(endpoint, str(answer.hash)) for endpoint, answer in answers])
    elif settings.output == "fields":
        fields.show(line for endpoint, answer in answers for line in fields.hash_kv(endpoint, answer))
    else:
        for endpoint, answer in answers:
            click.echo(f"{endpoint}, {answer.hash}")
    return code


@click.group()
def endpoint() -> None:
    """Ask each endpoint by itself (etcdctl's spelling)."""


endpoint.add_command(status, "status")
endpoint.add_command(health, "health")
endpoint.add_command(hashkv, "hashkv")


def _endpoints(settings: Settings, all_members: bool) -> list[str]:
    """The endpoints to ask: one of each member, or only those that the settings name."""
    from raftkv._pb import cluster_pb2
    from raftkv.cli.calls import call, endpoints_of
    from raftkv.client.connections.addresses import parse_endpoint
    from raftkv.client.methods import MEMBER_LIST

    if not all_members:
        return list(endpoints_of(settings))
    members = call(settings, MEMBER_LIST, cluster_pb2.MemberListRequest()).members
    # Without the scheme: while a cluster moves to TLS, its members speak both, and name only one.
    return [parse_endpoint(url.rpartition("://")[2]) for member in members for url in member.clientURLs[:1]]


def _ask_all(settings: Settings, all_members: bool, method: Any, request: Any) -> tuple[list[tuple[str, Any]], int]:
    """Make a call to each endpoint, and print the errors. Returns (endpoint, answer) pairs, and the exit code."""
    from raftkv.cli.calls import ask_each, call_endpoint
    from raftkv.client.errors import RaftkvError

    def ask(endpoint: str) -> Any:
        return call_endpoint(settings, endpoint, method, request)

    answers: list[tuple[str, Any]] = []
    errors: list[tuple[str, RaftkvError]] = []
    for endpoint, answer in ask_each(_endpoints(settings, all_members), ask):
        if isinstance(answer, RaftkvError):
            errors.append((endpoint, answer))
        else:
            answers.append((endpoint, answer))
    for endpoint, error in errors:
        click.echo(f"Error: {endpoint}: {error.message}", err=True)
    return answers, 1 if errors else 0
