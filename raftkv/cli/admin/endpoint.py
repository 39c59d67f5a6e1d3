"""The `status`, `health` and `hash` commands, which query each endpoint directly, like `etcdctl endpoint …`.

A command returns its exit code. Slow imports are inside the functions, so that `--help` is fast.
"""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING, Any

import click

from raftkv.cli.common.options import ClientCommand, Int64, Settings, client_command
from raftkv.cli.printing import fields, output
from raftkv.cli.printing.answers import is_read_by_person, print_answer

if TYPE_CHECKING:
    from raftkv._pb.maintenance_pb2 import StatusResponse
    from raftkv.client.for_cli import RaftkvError

_STATUS_COLUMNS = (
    *("ENDPOINT", "ID", "VERSION", "DB SIZE", "IS LEADER", "IS LEARNER"),
    *("RAFT TERM", "RAFT INDEX", "RAFT APPLIED INDEX", "ERRORS"),
)
_cluster_option = click.option(
    "--cluster", "all_members", is_flag=True, help="Query every member, not only the given endpoints."
)


@click.command("status", cls=ClientCommand)
@_cluster_option
@client_command
def status(settings: Settings, all_members: bool) -> int:
    """Show the state of each endpoint.

    On a terminal, the command prints a table with names and versions. In a pipe, or with `-o simple`, it prints the
    same lines as etcdctl. For an etcd server, the version shown is the API version.

    The command also lists the active alarms. It warns on stderr about nodes that listen on a non-loopback address
    without TLS or authentication.

    For a local cluster, the command also lists the nodes that are down or paused, and says how to bring them back.
    """
    from raftkv.cli.admin.targets import target_endpoints
    from raftkv.cli.common.calls import NodeClient, query_endpoints

    addresses = target_endpoints(settings, all_members)
    responses, exit_code = _report_errors(query_endpoints(settings, addresses, NodeClient.status))
    for address, response in responses:
        # `exposure` is a warning that the node is reachable from the network without protection.
        if response.exposure:
            click.echo(f"Warning: {address}: {response.exposure}", err=True)
    rows = [
        (
            endpoint,
            f"{response.header.member_id:x}",
            response.version,
            output.format_size(response.dbSize),
            # A `leader` of 0 means that the node knows no leader.
            str(response.leader == response.header.member_id != 0).lower(),
            str(response.isLearner).lower(),
            str(response.raftTerm),
            str(response.raftIndex),
            str(response.raftAppliedIndex),
            ", ".join(response.errors),
        )
        for endpoint, response in responses
    ]
    lines = [", ".join(row) for row in rows]
    if responses and is_read_by_person(settings):
        from raftkv.cli.admin.node_tables import status_lines

        lines = status_lines(settings, addresses, dict(responses))
    print_answer(
        settings.output,
        simple=lines,
        json=[{"Endpoint": endpoint, "Status": _status_json(response)} for endpoint, response in responses],
        fields=(line for endpoint, response in responses for line in fields.format_status(endpoint, response)),
        table=(_STATUS_COLUMNS, rows),
    )
    _print_next_steps(settings, addresses, set(addresses) - dict(responses).keys())
    return exit_code


def _status_json(response: StatusResponse) -> dict[str, Any]:
    """Return a status as a dict for JSON, with etcdctl's fields and, if the server reports it, raftkv's version."""
    document = output.as_json(response)
    if response.raftkv_version:
        document["raftkv_version"] = response.raftkv_version
    return document


@click.command("health", cls=ClientCommand)
@_cluster_option
@client_command
def health(settings: Settings, all_members: bool) -> int:
    """Check the health of each endpoint.

    The command makes a linearizable read at each endpoint, and lists the active alarms. The exit code is 1 if a read
    fails or an alarm is active. With --cluster, it is also 1 if a member has lost its vote, such as a node that has
    come back with an empty disk, or has published no client address within --timeout. A learner is healthy, and one
    that was added with --learner need not have been started.

    Two alarms are only reported on stderr, and do not make an endpoint unhealthy. One is LOST_WRITES. The other is a
    CORRUPT alarm about another member. If you lack permission to read the key `health`, however, every CORRUPT alarm
    makes the endpoint unhealthy.

    For a local cluster, the command also lists the nodes that are down or paused, and says how to bring them back.
    """
    from raftkv.cli.admin.node_health import Health, alarms_text, check_health, check_votes
    from raftkv.cli.admin.targets import health_targets, name_of
    from raftkv.cli.common.calls import endpoint_addresses, query_endpoints

    addresses, missing_members = health_targets(settings) if all_members else (list(endpoint_addresses(settings)), [])
    results = [
        (endpoint, result if isinstance(result, Health) else Health(result.message))
        for endpoint, result in query_endpoints(settings, addresses, check_health)
    ]
    if all_members:
        results = check_votes(settings, results)
    for member in missing_members:
        silence = f"it has published no client address in {settings.timeout_s:g} s"
        advice = f"start the node at {','.join(member.peerURLs)}, or see its log if it runs"
        results.append((name_of(member), Health(f"{silence}; {advice}")))
    entries = []
    for endpoint, checked in results:
        took = "" if checked.took_s is None else f"{checked.took_s * 1000:.6f}ms"
        entry: dict[str, Any] = {"endpoint": endpoint, "health": not checked.error, "took": took}
        entry |= {name: value for name, value in (("error", checked.error), ("alarms", checked.alarms)) if value}
        entries.append(entry)

    def print_simple() -> None:
        for entry in entries:
            if entry["health"]:
                click.echo(f"{entry['endpoint']} is healthy: a linearizable read took {entry['took']}")
            else:
                click.echo(f"{entry['endpoint']} is unhealthy: {entry['error']}", err=True)

    for entry in entries:
        if entry["health"] and "alarms" in entry:
            click.echo(f"Warning: {entry['endpoint']}: {alarms_text(entry['alarms'])}", err=True)
    rows = [(each["endpoint"], str(each["health"]).lower(), each["took"], each.get("error", "")) for each in entries]
    print_answer(
        settings.output,
        simple=print_simple,
        json=entries,
        fields=(line for entry in entries for line in fields.format_health(entry)),
        table=(("ENDPOINT", "HEALTH", "TOOK", "ERROR"), rows),
    )
    unhealthy = {entry["endpoint"] for entry in entries if not entry["health"]}
    _print_next_steps(settings, addresses, unhealthy.intersection(addresses))
    return 0 if all(entry["health"] for entry in entries) else 1


# This command runs both as `raftkv hash` and as `raftkv endpoint hashkv`.
@click.command("hash", cls=ClientCommand)
@click.option(
    "--rev",
    type=Int64(least=0),
    default=0,
    help="The revision to hash, or 0 for each endpoint's latest revision.",
)
@_cluster_option
@client_command
def hashkv(settings: Settings, rev: int, all_members: bool) -> int:
    """Show the content hash of each endpoint. Equal hashes at the same revision mean equal content.

    Unless you set --timeout, the command gives up only after a minute without progress. etcd reports no progress, so on
    etcd the command waits until the server stops answering. You can interrupt the command and repeat it.
    """
    from raftkv._pb import maintenance_pb2
    from raftkv.cli.admin.targets import target_endpoints
    from raftkv.cli.long_calls import call_each_endpoint
    from raftkv.client.for_cli import methods

    addresses = target_endpoints(settings, all_members)
    request = maintenance_pb2.HashKVRequest(revision=rev)
    responses, exit_code = _report_errors(call_each_endpoint(settings, addresses, methods.HASH_KV, request, "hashing"))
    rows = [(endpoint, str(response.hash)) for endpoint, response in responses]
    print_answer(
        settings.output,
        simple=map(", ".join, rows),
        json=[{"Endpoint": endpoint, "HashKV": response} for endpoint, response in responses],
        fields=(line for endpoint, response in responses for line in fields.format_hash_kv(endpoint, response)),
        table=(("ENDPOINT", "HASH"), rows),
    )
    return exit_code


@click.group()
def endpoint() -> None:
    """Query each endpoint directly, using etcdctl's command names."""


endpoint.add_command(status, "status")
endpoint.add_command(health, "health")
_as_in_etcdctl = copy.copy(hashkv)
# The manual's command reference lists a command under its `name`, so this copy of the `hash` command needs the name
# that etcdctl uses.
_as_in_etcdctl.name = "hashkv"
endpoint.add_command(_as_in_etcdctl)


def _print_next_steps(settings: Settings, asked: list[str], silent: set[str]) -> None:
    from raftkv.cli.printing.down_nodes import explain_trouble
    from raftkv.client.for_cli import UP_HINT

    for line in explain_trouble(asked, silent)[0]:
        click.echo(line, err=True)
    if settings.is_endpoint_default and silent == set(asked):
        click.echo(f"If no cluster is running, {UP_HINT}", err=True)


def _report_errors(results: list[tuple[str, Any]]) -> tuple[list[tuple[str, Any]], int]:
    """Print the errors among the endpoints' results. Return the (endpoint, response) pairs and the exit code."""
    from raftkv.client.for_cli import RaftkvError

    responses: list[tuple[str, Any]] = []
    errors: list[tuple[str, RaftkvError]] = []
    for endpoint, response_or_error in results:
        if isinstance(response_or_error, RaftkvError):
            errors.append((endpoint, response_or_error))
        else:
            responses.append((endpoint, response_or_error))
    for endpoint, error in errors:
        click.echo(f"Error: {endpoint}: {error.message}", err=True)
    return responses, 1 if errors else 0
