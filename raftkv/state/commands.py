"""State machine commands, and the encoding of a batch of commands in a log entry.

The leader queues commands from its own clients and from other nodes. It writes all queued commands to one log entry as
a *batch*. If the commands are too large for one entry, it writes several batches. A batch consists of groups, and each
group holds the commands that came from one node. The payload of a command is the client's serialized protobuf message.
Each node parses the payload once, when it applies the command. The layout is little-endian:

    batch    version u8 (1), number of groups u32, each group
    group    origin u64, incarnation u64, number of commands u32, header of each command, payload of each command
    header   seq u64, kind u8, payload length u32

`origin` is the id of the node that the commands came from. `incarnation` changes with each start of that node.

The headers of a group are contiguous, because a single `iter_unpack` is twice as fast as unpacking them one by one.

A *session* ensures that a retried command executes only once. Each command of a session is wrapped in a SESSION_CALL
(*call* for short). Every node decodes every call, so calls use this fixed layout, which is four times as fast to
decode as protobuf:

    call     session u64, seq u64, first incomplete u64, kind of the command u8, payload of the command

A call's `seq` is the client's sequence number within the session. It is unrelated to the header's `seq`, which the
origin node uses to find the waiting caller. `first incomplete` is the lowest sequence number for which the client has
not received a response yet.

While authentication is on, every client command (including a SESSION_CALL) is wrapped in an AS_USER:

    as user  user id u64, auth revision at login u64, kind of the command u8, payload of the command

The *auth revision* increases with each change to users, roles or permissions. The revision at login shows whether the
login is still valid, for example after a change of password.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Sequence
from typing import NamedTuple

from raftkv.common.safe_messages import SafeToLog

NodeId = int

_VERSION = 1
_BATCH = struct.Struct("<BI")
_GROUP = struct.Struct("<QQI")
_HEADER = struct.Struct("<QBI")
CALL_LAYOUT = "<QQQB"
"""The fields of a SESSION_CALL before the payload of its command, as a `struct` format."""
_CALL = struct.Struct(CALL_LAYOUT)
_CALL_BYTES = _CALL.size
# The size of an *identity*, which consists of the first two fields of an AS_USER command. See
# `raftkv.state.records.auth`.
IDENTITY_BYTES = 16
_AS_USER = struct.Struct(f"{IDENTITY_BYTES}sB")
BUMP_MIN = 1_000_000_000
"""The amount that a restore from a backup adds to the log index and the term, and to the revision if the clock is
of no use. It is enough to skip the numbers that the old cluster would use in a month after the backup, at 385 changes
per second.
"""
JUMP_SIZE = 100_000_000
"""The amount that a start from file copies adds to the revision if the clock is of no use, and that a REVISION_JUMP
always adds. It is far below `BUMP_MIN`, so that a restore also skips the jumps that happened after its backup was
taken.
"""


class CommandKind(enum.IntEnum):
    """What a command does. These numbers are used on disk and on the wire, so never change them.

    8 to 15 are for leases, 16 to 23 for sessions, 24 to 31 for authentication, and 40 to 47 for quotas.

    The protobuf messages named below are the payloads.
    """

    PUT = 1
    DELETE_RANGE = 2
    TXN = 3
    COMPACT = 4
    ALARM = 5
    """An `AlarmRequest`, which activates or deactivates an alarm."""
    REVISION_JUMP = 6
    """Takes the place of CLUSTER_START when a cluster with a voter of 0.11.0 starts from file copies. It skips
    `JUMP_SIZE` revisions, session ids and auth revisions, and has no payload.
    """
    CLUSTER_START = 7
    """A `ClusterStart`, which keeps a cluster from reusing the sessions, logins and revisions of an earlier one. It
    only appears in the `context` field of the conf change that forms a cluster or registers its copied directories.
    """
    LEASE_GRANT = 8
    """A `LeaseGrantRequest` whose ID the proposing node has filled in."""
    LEASE_REVOKE = 9
    LEASE_EXPIRE = 10
    """A `LeaseExpire`, proposed by the leader."""
    LEASE_CHECKPOINT = 11
    """A `LeaseCheckpoints`, proposed by the leader."""
    SESSION_OPEN = 16
    SESSION_EXPIRE = 17
    """A `SessionExpire`, proposed by the leader or by a client that closes its own session."""
    # The number 18 was used for an older encoding before the first release.
    SESSION_CALL = 19
    """A command within a session. It is executed only once, even if it is retried. See `encode_session_call`."""
    AS_USER = 24
    """Wraps a command that is applied with the rights of a user. See `encode_as_user`."""
    AUTH_CHANGE = 25
    """An `AuthChange`, which changes a user or a role, or turns authentication on or off."""
    MEMBER_ATTR = 32
    """A `MemberAttributes` that sets a member's name and URLs. Sent when the member is added, updated or started."""
    MEMBER_GONE = 33
    """Deletes the attributes of a removed member. The payload is a `MemberAttributes` with the member's id. This
    command only appears in the `context` field of the conf change that removes the member.
    """
    QUOTA_SET = 40
    QUOTA_DELETE = 41
    QUOTA_COUNT = 42
    """A no-op that forces a new log entry. After a quota is set on a key prefix, each node has to count the existing
    keys under that prefix. It counts a few keys per applied entry, so without new entries the count would stall.
    """


class Command(NamedTuple):
    """One operation.

    `kind` is a plain int, so that an unknown kind can be decoded. The state machine then refuses the command.
    """

    # The originating node uses this number to find the waiting caller.
    seq: int
    kind: int
    payload: bytes


CommandFields = tuple[int, int, bytes]
"""A `Command`, or a plain tuple with the same fields. `decode_batch` returns plain tuples, because creating `Command`
objects would more than double the decoding time.
"""


class Group(NamedTuple):
    """Commands that came from the clients of the node `origin`. `incarnation` changes with each start of that node."""

    origin: NodeId
    incarnation: int
    commands: tuple[CommandFields, ...]


def context_with_command(kind: CommandKind, payload: bytes) -> bytes:
    """Encode a command as the `context` field of a conf change, to apply it together with that change."""
    return bytes((kind,)) + payload


JUMP_CONTEXT = context_with_command(CommandKind.REVISION_JUMP, b"")


def is_start_context(context: bytes) -> bool:
    """Return whether the `context` field of a conf change holds a CLUSTER_START or a REVISION_JUMP."""
    return bool(context) and context[0] in (CommandKind.CLUSTER_START, CommandKind.REVISION_JUMP)


def groups_in_context(context: bytes) -> tuple[Group, ...]:
    """Decode the output of `context_with_command`. The group has origin 0, because no caller waits for the result."""
    seq = 0
    kind = context[0]
    payload = context[1:]
    return (Group(origin=0, incarnation=0, commands=((seq, kind, payload),)),)


class MalformedBatch(ValueError, SafeToLog):
    """The bytes are not a valid batch. Decoding is deterministic, so all replicas reject the same bytes."""


class MalformedCall(ValueError, SafeToLog):
    """The payload is not a valid SESSION_CALL or AS_USER. All replicas reject the same bytes."""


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
        version, group_count = _BATCH.unpack_from(data)
        if version != _VERSION:
            raise MalformedBatch(f"batch has version {version}; this node supports version {_VERSION}")
        groups = []
        offset = _BATCH.size
        for _ in range(group_count):
            origin, incarnation, commands_count = _GROUP.unpack_from(data, offset)
            offset += _GROUP.size
            headers = data[offset : offset + commands_count * _HEADER.size]
            offset += commands_count * _HEADER.size
            if offset > len(data):
                raise MalformedBatch("batch is truncated in a group's headers")
            commands = []
            for seq, kind, length in _HEADER.iter_unpack(headers):
                end = offset + length
                commands.append((seq, kind, data[offset:end]))
                offset = end
            if offset > len(data):
                raise MalformedBatch("batch is truncated in a group's payloads")
            groups.append(Group(origin, incarnation, tuple(commands)))
    except struct.error as error:
        raise MalformedBatch(f"batch is truncated: {error}") from error
    if offset != len(data):
        raise MalformedBatch(f"{len(data) - offset} unexpected bytes after the end of the batch")
    return groups


def decode_batch_or_empty(data: bytes) -> Sequence[Group]:
    """Decode the groups of an entry, treating a malformed batch as empty. All replicas apply entries this way."""
    try:
        return decode_batch(data)
    except MalformedBatch:
        return ()


def encode_session_call(session: int, seq: int, first_incomplete: int, kind: int, payload: bytes) -> bytes:
    """Return the payload of a SESSION_CALL: a command that is executed only once, even if it is retried.

    Args:
        session: the id of the session.
        seq: the sequence number of the command in its session. Numbers start at 1 and are never reused.
        first_incomplete: the lowest `seq` for which the client has not received a response yet.
        kind: the `CommandKind` of the wrapped command, whose payload is `payload`.
    """
    return _CALL.pack(session, seq, first_incomplete, kind) + payload


def decode_session_call(data: bytes) -> tuple[int, int, int, int, bytes]:
    """Decode the payload of a SESSION_CALL into (session, seq, first_incomplete, kind, payload of the command).

    Raises:
        MalformedCall: the data ends before the payload. Whether the payload is complete is not checked here.
    """
    try:
        session, seq, first_incomplete, kind = _CALL.unpack_from(data)
    except struct.error as error:
        raise MalformedCall(f"a SESSION_CALL of {len(data)} bytes is too short") from error
    return session, seq, first_incomplete, kind, data[_CALL_BYTES:]


def encode_as_user(identity: bytes, kind: int, payload: bytes) -> bytes:
    """Return the payload of an AS_USER. `identity` is the packed user id and auth revision at login."""
    return _AS_USER.pack(identity, kind) + payload


def decode_as_user(data: bytes) -> tuple[bytes, int, bytes]:
    """Decode identity, kind and payload.

    Raises:
        MalformedCall: the data ends before the payload.
    """
    if len(data) < _AS_USER.size:
        raise MalformedCall(f"an AS_USER command of {len(data)} bytes is too short")
    return data[:IDENTITY_BYTES], data[IDENTITY_BYTES], data[_AS_USER.size :]
