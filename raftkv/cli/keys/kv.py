"""The commands `put`, `get`, `del` and `compact`, with etcdctl's options and output.

`@client_command` adds the shared options, such as --output and --hex, and passes their values as `settings`.

`call_cluster` sends one request and returns the response. Its `RoutingPurpose` argument says whether the request reads
or writes, which determines how it is routed and retried.

A `Guard` (--guard) names a lock. A guarded write succeeds only while the lock is held.

The SDK and protobuf are imported inside the functions, to keep --help fast.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from raftkv.cli.common.completers import complete_keys
from raftkv.cli.common.errors import print_error
from raftkv.cli.common.options import ClientCommand, Int64, LeaseId, Settings, TimeToLive, client_command
from raftkv.cli.common.ranges import all_option, argument_bytes, check_all_keys_are_meant, parse_key_range
from raftkv.cli.common.user_input import read_stdin_value, stdin_bytes
from raftkv.cli.keys.guards import guard_option
from raftkv.cli.printing import fields, output
from raftkv.cli.printing.answers import print_answer

if TYPE_CHECKING:
    from raftkv._pb import kv_pb2
    from raftkv.client import Guard

# Maps etcdctl's --sort-by values to RangeRequest.SortTarget names.
SORT_TARGETS = {"KEY": "KEY", "VERSION": "VERSION", "CREATE": "CREATE", "MODIFY": "MOD", "VALUE": "VALUE"}
SORT_ORDERS = ("ASCEND", "DESCEND")
EXIT_CONDITION_FAILED = 4


# ---- put ----


def put_request(key: str, value: bytes, options: dict[str, Any]) -> kv_pb2.PutRequest:
    """Build a PutRequest from the arguments and options of `put`."""
    from raftkv._pb import kv_pb2

    return kv_pb2.PutRequest(
        key=argument_bytes(key),
        value=value,
        lease=options["lease"],
        prev_kv=options["prev_kv"],
        ignore_value=options["ignore_value"],
        ignore_lease=options["ignore_lease"],
    )


@click.command(cls=ClientCommand)
@click.argument("key", shell_complete=complete_keys)
@click.argument("value", required=False)
@click.option("--lease", type=LeaseId(), default=0, metavar="ID", help="Attach the key to this lease (hexadecimal).")
@click.option("--ttl", type=TimeToLive(), help="Delete the key after this time, such as 30 or 5m.")
@click.option("--prev-kv", is_flag=True, help="Show the previous key and value.")
@click.option("--ignore-value", is_flag=True, help="Keep the key's value.")
@click.option("--ignore-lease", is_flag=True, help="Keep the key's lease.")
@click.option("--if-absent", is_flag=True, help="Write only if the key does not exist.")
@click.option(
    "--if-revision",
    type=Int64(least=0),
    metavar="REVISION",
    help="Write only if the key was last changed in this revision; 0 is like --if-absent.",
)
@guard_option
@client_command
def put(settings: Settings, key: str, value: str | None, **options: Any) -> None:
    """Write a key.

    If VALUE is omitted or "-", the value is read from stdin. Omitting VALUE while stdin is empty is an error. To write
    an empty value, pass '' as VALUE, or pass "-" with an empty stdin. If VALUE starts with "-", put "--" before it.

    If the condition of --if-absent or --if-revision does not hold, nothing is written, and the exit code is 4.
    """
    from raftkv.cli.common.calls import call_cluster
    from raftkv.client.for_cli import RoutingPurpose, methods

    if options["ttl"] and (options["lease"] or options["ignore_lease"]):
        raise click.UsageError("--ttl cannot be combined with --lease or --ignore-lease")
    if options["if_absent"] and options["if_revision"] is not None:
        raise click.UsageError("--if-absent and --if-revision are mutually exclusive; choose one")
    request = put_request(key, _value_bytes(value, options), options)
    if options["ttl"]:
        request.lease = _grant_lease(settings, options["ttl"])
    if options["if_absent"] or options["if_revision"] is not None:
        response = _conditional_put(settings, key, request, options)
    elif options["guards"]:
        response = _guarded_put(settings, request, options["guards"])
    else:
        response = call_cluster(settings, methods.PUT, request, RoutingPurpose.WRITE)
    print_answer(
        settings.output,
        simple=output.put_lines(response, hex_=settings.hex),
        json=response,
        fields=fields.format_put(response),
        table=(("KEY", "REVISION"), [(key, str(response.header.revision))]),
    )


def _grant_lease(settings: Settings, ttl_s: float) -> int:
    from raftkv.cli.common.calls import create_client, run_coroutine
    from raftkv.client import OutcomeUnknown, Unavailable

    async def grant() -> int:
        async with create_client(settings) as client:
            return (await client.grant_lease(ttl_s, never_renewed=True)).id

    try:
        return run_coroutine(grant())
    except OutcomeUnknown as error:
        # Only the outcome of the lease grant is unknown. The put was never sent, so report a definite failure.
        raise Unavailable(f"no lease was granted in time: {error.message}") from error


def _value_bytes(value: str | None, options: dict[str, Any]) -> bytes:
    """Return the value to write: from the argument, or from stdin."""
    if options["ignore_value"]:
        if value is not None:
            raise click.UsageError("--ignore-value keeps the key's value; leave VALUE out")
        return b""
    if value is not None and value != "-":
        return argument_bytes(value)
    if value is None and (source := stdin_bytes()) is not None and source.isatty():
        raise click.UsageError("VALUE is missing (a value can also come from stdin: raftkv put KEY < FILE)")
    content = read_stdin_value("VALUE")
    if value is None and not content:
        # Probably a script ran `put KEY $VALUE` with the variable unset, and with /dev/null as stdin.
        raise click.UsageError(
            "VALUE is missing, and stdin is empty: nothing was written. To write an empty value: raftkv put KEY ''"
        )
    return content


def _conditional_put(
    settings: Settings, key: str, request: kv_pb2.PutRequest, options: dict[str, Any]
) -> kv_pb2.PutResponse:
    """Run the put only if the key has the revision that --if-revision or --if-absent requires.

    Otherwise, print the key's actual state and exit with `EXIT_CONDITION_FAILED`.
    """
    from raftkv._pb import kv_pb2, lease_pb2
    from raftkv.cli.common.calls import call_cluster
    from raftkv.cli.keys.guards import commit_guarded
    from raftkv.client.for_cli import RaftkvError, RoutingPurpose, methods

    expected = options["if_revision"] or 0
    guards = options["guards"]
    txn = kv_pb2.TxnRequest()
    txn.compare.add(key=request.key, target=kv_pb2.Compare.MOD, result=kv_pb2.Compare.EQUAL, mod_revision=expected)
    txn.success.add(request_put=request)
    txn.failure.add(request_range=kv_pb2.RangeRequest(key=request.key, keys_only=True))
    response = (
        commit_guarded(settings, txn, guards)
        if guards
        else call_cluster(settings, methods.TXN, txn, RoutingPurpose.WRITE)
    )
    if response.succeeded:
        return _put_response(response)
    if options["ttl"]:
        # Revoke the unused lease. Otherwise, a script that keeps retrying the put would pile up leases.
        with contextlib.suppress(RaftkvError):
            call_cluster(
                settings, methods.LEASE_REVOKE, lease_pb2.LeaseRevokeRequest(ID=request.lease), RoutingPurpose.WRITE
            )
    current = response.responses[0].response_range.kvs
    state = f"exists, and was last changed in revision {current[0].mod_revision}" if current else "does not exist"
    print_error(f"condition failed: {key!r} {state}; nothing was written")
    raise click.exceptions.Exit(EXIT_CONDITION_FAILED)


def _guarded_put(settings: Settings, request: kv_pb2.PutRequest, guards: Sequence[Guard]) -> kv_pb2.PutResponse:
    """Run the put in a transaction that succeeds only if the locks given with --guard are still held."""
    from raftkv._pb import kv_pb2
    from raftkv.cli.keys.guards import commit_guarded

    txn = kv_pb2.TxnRequest(success=[kv_pb2.RequestOp(request_put=request)])
    return _put_response(commit_guarded(settings, txn, guards))


def _put_response(txn_response: kv_pb2.TxnResponse) -> kv_pb2.PutResponse:
    put_response = txn_response.responses[0].response_put
    put_response.header.CopyFrom(txn_response.header)
    return put_response


# ---- get ----


def range_request(key: str, range_end: str | None, options: dict[str, Any]) -> kv_pb2.RangeRequest:
    """Build a RangeRequest from the arguments and options of `get`."""
    from raftkv._pb import kv_pb2

    start, end = parse_key_range(key, range_end, prefix=options["prefix"], from_key=options["from_key"])
    if options["print_value_only"] and options["keys_only"]:
        raise click.UsageError("--keys-only and --print-value-only are mutually exclusive; choose one")
    order = options["order"]
    target = options["sort_by"]
    return kv_pb2.RangeRequest(
        key=start,
        range_end=end,
        limit=options["limit"],
        revision=options["rev"],
        serializable=options["consistency"] == "s",
        keys_only=options["keys_only"],
        count_only=options["count_only"],
        sort_order=kv_pb2.RangeRequest.SortOrder.Value(order or "NONE"),
        sort_target=kv_pb2.RangeRequest.SortTarget.Value(SORT_TARGETS[target or "KEY"]),
    )


@click.command(cls=ClientCommand)
@click.argument("key", shell_complete=complete_keys)
@click.argument("range_end", required=False, shell_complete=complete_keys)
@click.option("--prefix", is_flag=True, help="All keys that begin with KEY.")
@click.option("--from-key", is_flag=True, help="All keys greater than or equal to KEY, in byte order.")
@click.option("--limit", type=Int64(least=0), default=0, help="Read at most this many keys; 0 means no limit.")
@click.option("--rev", type=Int64(), default=0, help="Read the keys as of this revision; 0 means the latest.")
@click.option("--order", type=click.Choice(SORT_ORDERS, case_sensitive=False), help="Sort direction.")
@click.option("--sort-by", type=click.Choice(list(SORT_TARGETS), case_sensitive=False), help="Field to sort by.")
@click.option("--keys-only", is_flag=True, help="Show keys without values.")
@click.option("--count-only", is_flag=True, help="Show only the number of matching keys.")
@click.option("--print-value-only", is_flag=True, help="Show values without keys.")
@click.option("--raw", is_flag=True, help="Print the bytes of KEY's value and nothing else, not even a newline.")
@click.option(
    "--consistency",
    type=click.Choice(["l", "s"]),
    default="l",
    show_default=True,
    help="Linearizable (l) or serializable (s). A serializable read needs no quorum, but may be stale.",
)
@client_command
def get(settings: Settings, key: str, range_end: str | None, **options: Any) -> None:
    """Read a key, or the range from KEY up to but excluding RANGE_END.

    With --raw, the exit code is 1 if the key does not exist.

    A pipe or a file receives keys and values unchanged. On a terminal, unprintable bytes are shown as hexadecimal
    escapes. Line breaks and tabs are escaped too, unless you pass --raw.
    """
    from raftkv.cli.common.calls import call_cluster
    from raftkv.client.for_cli import RoutingPurpose, methods

    if options["raw"]:
        _check_raw(settings, range_end, options)
    if options["print_value_only"] and settings.output != "simple":
        raise click.UsageError("--print-value-only requires the output format 'simple'")
    request = range_request(key, range_end, options)
    response = call_cluster(
        settings, methods.RANGE, request, RoutingPurpose.STALE_READ if request.serializable else RoutingPurpose.READ
    )
    if options["raw"]:
        if not response.kvs:
            raise click.ClickException(f"there is no key {key!r}")
        click.echo(output.shown(response.kvs[0].value, hex_=False, keep="\n\t"), nl=False)
        return
    lines = output.kv_lines(response.kvs, hex_=settings.hex, value_only=options["print_value_only"])
    count = [str(response.count)]
    print_answer(
        settings.output,
        simple=count if request.count_only else lines,
        json=response,
        fields=fields.format_get(response),
        table=(["COUNT"], [count]) if request.count_only else output.kv_table(response.kvs, hex_=settings.hex),
    )


def _check_raw(settings: Settings, range_end: str | None, options: dict[str, Any]) -> None:
    """Reject options that conflict with --raw, which prints exactly one unformatted value."""
    names = ("prefix", "from_key", "count_only", "keys_only", "print_value_only")
    conflicting_flags = [f"--{name.replace('_', '-')}" for name in names if options[name]]
    if settings.hex:
        conflicting_flags.append("--hex")
    if range_end is not None or conflicting_flags:
        conflict = conflicting_flags[0] if conflicting_flags else f"the range end {range_end!r}"
        raise click.UsageError(f"--raw prints the value of one key; leave out {conflict}")
    if settings.output != "simple":
        raise click.UsageError("--raw requires the output format 'simple'")


# ---- del ----


def delete_request(key: str, range_end: str | None, options: dict[str, Any]) -> kv_pb2.DeleteRangeRequest:
    """Build a DeleteRangeRequest from the arguments and options of `del`.

    Raises:
        click.UsageError: the arguments may select more keys than the user means.
    """
    from raftkv._pb import kv_pb2

    start, end = parse_key_range(key, range_end, prefix=options["prefix"], from_key=options["from_key"])
    check_all_keys_are_meant(
        key, is_open_ended=options["prefix"] or options["from_key"], allow_all=options["allow_all"]
    )
    if range_end and not options["range"]:
        raise click.UsageError(
            f"del takes one key, so delete two keys one at a time; to delete every key from {key!r} up to but "
            f"excluding {range_end!r}, add --range"
        )
    return kv_pb2.DeleteRangeRequest(key=start, range_end=end, prev_kv=options["prev_kv"])


@click.command("del", cls=ClientCommand)
@click.argument("key", shell_complete=complete_keys)
@click.argument("range_end", required=False, shell_complete=complete_keys)
@click.option("--prefix", is_flag=True, help="All keys that begin with KEY.")
@click.option("--from-key", is_flag=True, help="All keys greater than or equal to KEY, in byte order.")
@click.option("--range", is_flag=True, help="All keys from KEY up to but excluding RANGE_END.")
@all_option
@click.option("--prev-kv", is_flag=True, help="Show what was deleted.")
@guard_option
@client_command
def delete(settings: Settings, key: str, range_end: str | None, **options: Any) -> None:
    """Delete a key, a range or a prefix.

    The command prints how many keys it deleted. RANGE_END needs --range. To delete all keys, write
    `raftkv del '' --prefix --all`.

    Unless you set --timeout, the deletion of a range gives up only after a minute without progress. etcd reports no
    progress, so on etcd the command waits until the server stops answering or has no leader. You can interrupt the
    command and repeat it.
    """
    from raftkv.cli.common.calls import call_cluster
    from raftkv.client.for_cli import RoutingPurpose, methods

    request = delete_request(key, range_end, options)
    if options["guards"]:
        response = _guarded_delete(settings, request, options["guards"])
    elif request.range_end:
        from raftkv.cli.long_calls import write_to_cluster

        response = write_to_cluster(settings, methods.DELETE_RANGE, request, "deleting")
    else:
        response = call_cluster(settings, methods.DELETE_RANGE, request, RoutingPurpose.WRITE)
    summary = ("DELETED", "REVISION"), [(str(response.deleted), str(response.header.revision))]
    print_answer(
        settings.output,
        simple=output.delete_lines(response, hex_=settings.hex),
        json=response,
        fields=fields.format_delete(response),
        table=output.kv_table(response.prev_kvs, hex_=settings.hex) if options["prev_kv"] else summary,
    )


def _guarded_delete(
    settings: Settings, request: kv_pb2.DeleteRangeRequest, guards: Sequence[Guard]
) -> kv_pb2.DeleteRangeResponse:
    """Run the delete in a transaction that succeeds only if the locks given with --guard are still held."""
    from raftkv._pb import kv_pb2
    from raftkv.cli.keys.guards import commit_guarded

    txn = kv_pb2.TxnRequest(success=[kv_pb2.RequestOp(request_delete_range=request)])
    txn_response = commit_guarded(settings, txn, guards, "deleting" if request.range_end else "")
    delete_response = txn_response.responses[0].response_delete_range
    delete_response.header.CopyFrom(txn_response.header)
    return delete_response


# ---- compact ----


@click.command(cls=ClientCommand)
@click.argument("revision", type=Int64(least=1))
@click.option("--physical", is_flag=True, help="Wait until the space is actually freed.")
@click.option("--if-needed", is_flag=True, help="Also succeed if REVISION is compacted already.")
@client_command
def compact(settings: Settings, revision: int, physical: bool, if_needed: bool) -> None:
    """Discard the history before REVISION. The latest value of every key is kept.

    Unless you set --timeout, --physical gives up only after a minute without progress. etcd reports no progress, so on
    etcd the command waits until the server stops answering or has no leader. You can interrupt the command and repeat
    it with --if-needed.
    """
    from raftkv._pb import kv_pb2
    from raftkv.cli import long_calls
    from raftkv.cli.common.calls import call_cluster
    from raftkv.client.for_cli import Compacted, RoutingPurpose, methods

    request = kv_pb2.CompactionRequest(revision=revision, physical=physical)
    try:
        if physical:
            response = long_calls.write_to_cluster(settings, methods.COMPACT, request, "compacting")
        else:
            response = call_cluster(settings, methods.COMPACT, request, RoutingPurpose.WRITE)
    except Compacted:
        if not if_needed:
            raise
        if physical:
            long_calls.wait_for_sweep(settings, "compacting")
        print_answer(settings.output, simple=[f"revision {revision} is compacted already"], json={})
        return
    print_answer(settings.output, simple=[f"compacted revision {revision}"], json=response)
