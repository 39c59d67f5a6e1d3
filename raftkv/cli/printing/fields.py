"""Implements etcdctl's `fields` output format, which prints one `"Name" : value` line per response field.

The `format_*` functions yield lines.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftkv._pb import cluster_pb2, common_pb2, kv_pb2, lease_pb2, maintenance_pb2

# Code point -> single-character backslash escape.
_SHORT_ESCAPES = {7: r"\a", 8: r"\b", 9: r"\t", 10: r"\n", 11: r"\v", 12: r"\f", 13: r"\r", 34: r"\"", 92: r"\\"}


def quoted(value: bytes | str) -> str:
    """Quote a value like Go's %q: keep printable UTF-8 and escape everything else."""
    text = value if isinstance(value, str) else value.decode("utf-8", "surrogateescape")
    if text.isprintable():
        return '"' + text.replace("\\", r"\\").replace('"', r"\"") + '"'
    return '"' + "".join(map(_escaped, text)) + '"'


def _escaped(character: str) -> str:
    """Escape one character for use inside double quotes."""
    code = ord(character)
    if code in _SHORT_ESCAPES:
        return _SHORT_ESCAPES[code]
    if character.isprintable():
        return character
    if 0xDC80 <= code <= 0xDCFF:
        # "surrogateescape" decodes an invalid byte as 0xDC00 + byte.
        return f"\\x{code - 0xDC00:02x}"
    if code < 0x20 or code == 0x7F:
        return f"\\x{code:02x}"
    return f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"


def _line(name: str, value: object) -> str:
    return f'"{name}" : {str(value).lower() if isinstance(value, bool) else value}'


def format_header(response_header: common_pb2.ResponseHeader) -> Iterator[str]:
    """Format a response header."""
    yield _line("ClusterID", response_header.cluster_id)
    yield _line("MemberID", response_header.member_id)
    yield _line("Revision", response_header.revision)
    yield _line("RaftTerm", response_header.raft_term)


# ---- keys and values ----


def format_key_value(kv: common_pb2.KeyValue, prefix: str = "") -> Iterator[str]:
    """Format a key-value pair, prepending `prefix` to each field name."""
    # A range may have millions of these lines, so they are formatted without a call of `_line`.
    yield f'"{prefix}Key" : {quoted(kv.key)}'
    yield f'"{prefix}CreateRevision" : {kv.create_revision}'
    yield f'"{prefix}ModRevision" : {kv.mod_revision}'
    yield f'"{prefix}Version" : {kv.version}'
    yield f'"{prefix}Value" : {quoted(kv.value)}'
    yield f'"{prefix}Lease" : {kv.lease}'


def format_put(response: kv_pb2.PutResponse) -> Iterator[str]:
    """Format the response to `put`."""
    yield from format_header(response.header)
    if response.HasField("prev_kv"):
        yield from format_key_value(response.prev_kv, "Prev")


def format_get(response: kv_pb2.RangeResponse) -> Iterator[str]:
    """Format the response to `get`."""
    yield from format_header(response.header)
    for kv in response.kvs:
        yield from format_key_value(kv)
    yield _line("More", response.more)
    yield _line("Count", response.count)


def format_delete(response: kv_pb2.DeleteRangeResponse) -> Iterator[str]:
    """Format the response to `del`."""
    yield from format_header(response.header)
    yield _line("Deleted", response.deleted)
    for kv in response.prev_kvs:
        yield from format_key_value(kv, "Prev")


def format_txn(response: kv_pb2.TxnResponse) -> Iterator[str]:
    """Format the response to `txn`."""
    yield from format_header(response.header)
    yield _line("Succeeded", response.succeeded)
    for op_response in response.responses:
        match op_response.WhichOneof("response"):
            case "response_put":
                yield from format_put(op_response.response_put)
            case "response_range":
                yield from format_get(op_response.response_range)
            case "response_delete_range":
                yield from format_delete(op_response.response_delete_range)
            case "response_txn":
                yield from format_txn(op_response.response_txn)


def format_watch(response_header: common_pb2.ResponseHeader, events: Iterable[common_pb2.Event]) -> Iterator[str]:
    """Format one `watch` response and its events."""
    yield from format_header(response_header)
    for event in events:
        yield _line("Type", "DELETE" if event.type else "PUT")
        if event.HasField("prev_kv"):
            yield from format_key_value(event.prev_kv, "Prev")
        yield from format_key_value(event.kv)


# ---- leases ----


def format_lease(
    response: lease_pb2.LeaseGrantResponse | lease_pb2.LeaseKeepAliveResponse | lease_pb2.LeaseTimeToLiveResponse,
) -> Iterator[str]:
    """Format the fields common to the `lease grant`, `lease keep-alive` and `lease timetolive` responses."""
    yield from format_header(response.header)
    yield _line("ID", response.ID)
    yield _line("TTL", response.TTL)


def format_time_to_live(response: lease_pb2.LeaseTimeToLiveResponse) -> Iterator[str]:
    """Format the response to `lease timetolive`."""
    yield from format_lease(response)
    yield _line("GrantedTTL", response.grantedTTL)
    for key in response.keys:
        yield _line("Key", quoted(key))


def format_leases(response: lease_pb2.LeaseLeasesResponse) -> Iterator[str]:
    """Format the response to `lease list`."""
    yield from format_header(response.header)
    for lease_status in response.leases:
        yield _line("ID", lease_status.ID)


# ---- the cluster ----


def format_members(response: cluster_pb2.MemberListResponse) -> Iterator[str]:
    """Format the response to `member list`."""
    yield from format_header(response.header)
    for member in response.members:
        yield _line("ID", member.ID)
        yield _line("Name", quoted(member.name))
        for url in member.peerURLs:
            yield _line("PeerURL", quoted(url))
        for url in member.clientURLs:
            yield _line("ClientURL", quoted(url))
        yield _line("IsLearner", member.isLearner)
        yield ""


def format_status(endpoint: str, response: maintenance_pb2.StatusResponse) -> Iterator[str]:
    """Format one endpoint's response to `status`."""
    yield from format_header(response.header)
    yield _line("Version", quoted(response.version))
    yield _line("DBSize", response.dbSize)
    yield _line("Leader", response.leader)
    yield _line("IsLearner", response.isLearner)
    yield _line("RaftIndex", response.raftIndex)
    yield _line("RaftTerm", response.raftTerm)
    yield _line("RaftAppliedIndex", response.raftAppliedIndex)
    yield _line("Errors", f"[{' '.join(response.errors)}]")
    yield _line("Endpoint", quoted(endpoint))
    yield ""


def format_hash_kv(endpoint: str, response: maintenance_pb2.HashKVResponse) -> Iterator[str]:
    """Format one endpoint's response to `hash`."""
    yield from format_header(response.header)
    yield _line("Endpoint", quoted(endpoint))
    yield _line("Hash", response.hash)
    yield ""


def format_health(entry: Mapping[str, Any]) -> Iterator[str]:
    """Format one endpoint's health result. `entry` is the dict that `health -o json` prints."""
    yield _line("Endpoint", quoted(entry["endpoint"]))
    yield _line("Health", entry["health"])
    yield _line("Took", entry["took"])
    yield _line("Error", entry.get("error", ""))
    yield ""


def format_alarms(
    response_header: common_pb2.ResponseHeader, member_alarms: Iterable[tuple[int, str]]
) -> Iterator[str]:
    """Format the response to `alarm list` or `alarm disarm`, given (member id, alarm name) pairs."""
    yield from format_header(response_header)
    for member_id, name in member_alarms:
        yield _line("MemberID", member_id)
        yield _line("AlarmType", name)
        yield ""


def format_backup(hash_: int, revision: int, keys: int, size: int) -> Iterator[str]:
    """Format the result of `snapshot status`.

    `hash_` is a checksum of the backup file, `keys` is the number of keys, and `size` is in bytes.
    """
    yield _line("Hash", hash_)
    yield _line("Revision", revision)
    yield _line("Keys", keys)
    yield _line("Size", size)
