"""Commands, and the encoding of a batch of them in a log entry.

All commands that wait at the leader, from its own clients and from other nodes, go into one entry, or into several if
they are large. An entry holds one batch. A batch consists of groups, and each group holds commands of one node. The
payload of a command is the client's protobuf message as it was sent; each node parses it once, when it applies the
command. Layout, little-endian:

    batch    version u8 (1), number of groups u32, then each group:
    group    origin u64, incarnation u64, number of commands u32, header of each command, payload of each command
    header   seq u64, kind u8, payload length u32

The headers of a group stand together because one `iter_unpack` over all of them takes half the time of unpacking each.

A command within a session (see `sessions`) is wrapped in a SESSION_CALL. Every node decodes every SESSION_CALL, so its
payload has a fixed layout; decoding a protobuf message would take four times as long:

    call     session u64, seq u64, first incomplete u64, kind of the command u8, payload of the command

This `seq` is the client's number for the command in its session, not the `seq` of the header. `First incomplete` is the
lowest such number whose answer the client does not have yet.

While authentication is on, each command of a client, also a SESSION_CALL, is wrapped in an AS_USER:

    as user  identity (see `auth`), kind of the command u8, payload of the command
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Sequence
from typing import NamedTuple

NodeId = int

_VERSION = 1
_BATCH = struct.Struct("<BI")
_GROUP = struct.Struct("<QQI")
_HEADER = struct.Struct("<QBI")
CALL_LAYOUT = "<QQQB"
"""The fields of a SESSION_CALL before the payload of its command, as a `struct` format."""
_CALL = struct.Struct(CALL_LAYOUT)
_CALL_BYTES = _CALL.size
IDENTITY_BYTES = 16
_AS_USER = struct.Struct(f"{IDENTITY_BYTES}sB")


class CommandKind(enum.IntEnum):
    """What a command does. The number of a kind is on disk and on the wire, so it never changes.

    8 to 15 are for leases, 16 to 23 for sessions, 24 to 31 for authentication, and 40 to 47 for quotas.
    """

    PUT = 1
    DELETE_RANGE = 2
    TXN = 3
    COMPACT = 4
    ALARM = 5
    """Activates or deactivates an alarm: an `AlarmRequest`."""
    LEASE_GRANT = 8
    """A `LeaseGrantRequest` whose ID the proposing node has filled in."""
    LEASE_REVOKE = 9
    LEASE_EXPIRE = 10
    """Proposed by the leader: a `LeaseExpire`."""
    LEASE_CHECKPOINT = 11
    """Proposed by the leader: a `LeaseCheckpoints`."""
    SESSION_OPEN = 16
    SESSION_EXPIRE = 17
    """Proposed by the leader, or by a client that ends its own session: a `SessionExpire`."""
    SESSION_CALL = 19  # 18 was the same in another encoding, before the first release
    """A command within a session. It is executed once, however often the client sends it: see `encode_session_call`."""
    AS_USER = 24
    """Another command, which is applied with the rights of a user: see `encode_as_user`."""
    AUTH_CHANGE = 25
    MEMBER_ATTR = 32
    """Sets name and URLs of a member: a `MemberAttributes`. Sent when a member is added, is updated, or starts."""
    MEMBER_GONE = 33
    """Deletes the attributes of a removed member: a `MemberAttributes` with its id. It only comes in the context of the
    conf change that removes the member."""
    QUOTA_SET = 40
    QUOTA_DELETE = 41
    QUOTA_COUNT = 42
    """Does nothing but cause an entry, because each entry counts some keys of a new quota."""


class Command(NamedTuple):
    """One operation. `kind` is a plain int, so an unknown kind passes the decoder, and the state machine refuses it."""

    seq: int  # the number that the node of origin gave this command, to find the waiting caller by it
    kind: int
    payload: bytes


CommandFields = tuple[int, int, bytes]
"""A `Command`, or a plain tuple with the same fields. Commands from the log are plain tuples: creating a `Command` for
each would take longer than the rest of the decoding."""


class Group(NamedTuple):
    """Commands that came from the clients of the node `origin`. `incarnation` changes with each start of that node."""

    origin: NodeId
    incarnation: int
    commands: tuple[CommandFields, ...]


def context_with_command(kind: CommandKind, payload: bytes) -> bytes:
    """The context for a conf change: one command about the changed member, which is applied with the change."""
    return bytes((kind,)) + payload


def groups_in_context(context: bytes) -> tuple[Group, ...]:
    """The command in a context from `context_with_command`. Its group has origin 0, because no caller waits for it."""
    return (Group(0, 0, ((0, context[0], context[1:]),)),)


class MalformedBatch(ValueError):
    """The bytes are not a batch. All replicas come to the same result for the same bytes."""


class MalformedCall(ValueError):
    """The payload is no SESSION_CALL or AS_USER. All replicas come to the same result for the same bytes."""


def encode_batch(groups: Sequence[Group]) -> bytes:
    """Encode the groups of an entry; `decode_batch` returns the same groups."""
    parts = [_BATCH.pack(_VERSION, len(groups))]
    for origin, incarnation, commands in groups:
        parts.append(_GROUP.pack(origin, incarnation, len(commands)))
        parts.extend([_HEADER.pack(seq, kind, len(payload)) for seq, kind, payload in commands])
        parts.extend([payload for _, _, payload in commands])
    return b"".join(parts)


def decode_batch(data: bytes) -> list[Group]:
    """Decode the groups of an entry. An empty entry, such as the first one of a new leader, has no groups.

    Raises:
        MalformedBatch: the data is truncated, has trailing bytes, or is of an unknown version.
    """
    if not data:
        return []
    try:
        version, count = _BATCH.unpack_from(data)
        if version != _VERSION:
            raise MalformedBatch(f"batch of version {version}; this node knows {_VERSION}")
        groups = []
        offset = _BATCH.size
        for _ in range(count):
            origin, incarnation, commands_count = _GROUP.unpack_from(data, offset)
            offset += _GROUP.size
            headers = data[offset : offset + commands_count * _HEADER.size]
            offset += commands_count * _HEADER.size
            if offset > len(data):
                raise MalformedBatch("batch is cut off inside the headers of a group")
            commands = []
            for seq, kind, length in _HEADER.iter_unpack(headers):
                end = offset + length
                commands.append((seq, kind, data[offset:end]))
                offset = end
            if offset > len(data):
                raise MalformedBatch("batch is cut off inside the payloads of a group")
            groups.append(Group(origin, incarnation, tuple(commands)))
    except struct.error as error:
        raise MalformedBatch(f"batch is cut off: {error}") from error
    if offset != len(data):
        raise MalformedBatch(f"{len(data) - offset} bytes after the end of the batch")
    return groups


def groups_in(data: bytes) -> Sequence[Group]:
    """The groups of an entry as a replica applies them. A malformed batch counts as empty, on all replicas alike."""
    try:
        return decode_batch(data)
    except MalformedBatch:
        return ()


def encode_session_call(session: int, seq: int, first_incomplete: int, kind: int, payload: bytes) -> bytes:
    """The payload of a SESSION_CALL: one mutation, which is executed once, however often the client sends it.

    Args:
        session: the id of the session.
        seq: the number of the mutation in its session. Numbers rise from 1, and each belongs to one mutation for ever.
        first_incomplete: the lowest `seq` whose answer the client does not have yet.
        kind: the `CommandKind` of `payload`, as in a command without a session.
    """
    return _CALL.pack(session, seq, first_incomplete, kind) + payload


def decode_session_call(data: bytes) -> tuple[int, int, int, int, bytes]:
    """Decode session, seq, first incomplete, kind and payload.

    Raises:
        MalformedCall: the data ends before the payload. Whether the payload is complete is not checked here.
    """
    try:
        session, seq, first_incomplete, kind = _CALL.unpack_from(data)
    except struct.error as error:
        raise MalformedCall(f"a call of a session in {len(data)} bytes") from error
    return session, seq, first_incomplete, kind, data[_CALL_BYTES:]


def encode_as_user(identity: bytes, kind: int, payload: bytes) -> bytes:
    """The payload of an AS_USER."""
    return _AS_USER.pack(identity, kind) + payload


def decode_as_user(data: bytes) -> tuple[bytes, int, bytes]:
    """Decode identity, kind and payload.

    Raises:
        MalformedCall: the data ends before the payload.
    """
    if len(data) < _AS_USER.size:
        raise MalformedCall(f"a command of a user in {len(data)} bytes")
    return data[:IDENTITY_BYTES], data[IDENTITY_BYTES], data[_AS_USER.size :]
