"""The result types of state machine commands, and their encoding for storage.

A refused command returns a `Refusal` and has no effect. All replicas refuse the same commands in the same way.

In a Raft client *session*, each call has a sequence number, and the call's result is stored under that number. A retry
gets the stored result and is not executed again.
"""

from __future__ import annotations

import enum
import struct
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from raftkv._pb.kv_pb2 import (
    CompactionResponse,
    DeleteRangeResponse,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnResponse,
)
from raftkv._pb.lease_pb2 import LeaseGrantResponse, LeaseRevokeResponse
from raftkv._pb.quota_pb2 import QuotaDeleteResponse
from raftkv._pb.state_pb2 import SessionOpened

if TYPE_CHECKING:
    from raftkv.state.reading.mvcc import Reader


class RefusalCode(enum.IntEnum):
    """Why a command or a read was refused.

    Never change the numbers. They are part of the hash that replicas compare to detect a corrupt state.
    """

    KEY_NOT_FOUND = 1
    """A put has `ignore_value` or `ignore_lease`, but its key does not exist."""
    COMPACTED = 2
    """A read is below the compact revision, or a compaction is at or below it."""
    FUTURE_REVISION = 3
    LEASE_NOT_FOUND = 4
    DUPLICATE_KEY = 5
    """A key is written twice in one transaction."""
    MALFORMED = 6
    """The payload of a committed command is not valid for its kind. Only a faulty node proposes such a command."""
    UNKNOWN_COMMAND = 7
    """This version of raftkv does not know the kind of the command."""
    NO_SPACE = 8
    """The NOSPACE alarm is active and the command needs space."""
    CORRUPT = 9
    """The CORRUPT alarm is active, so only alarms and members can be changed."""
    LEASE_EXISTS = 10
    """A lease with the requested id already exists."""
    STALE_TERM = 11
    """A leader's own command, such as a lease expiry, reached the log in a later term than it was proposed in.

    The leader's decision may be outdated by then.
    """
    GUARD_FAILED = 12
    """The request is conditional on holding a lock, but that lock has been released or has another holder."""
    SESSION_EXPIRED = 13
    """The session does not exist or has expired. Nothing was executed."""
    TOO_MANY_SESSIONS = 14
    STALE_SEQUENCE = 15
    """The client has already acknowledged the result for this sequence number. The call was not executed again."""
    SESSION_FULL = 16
    """The session has reached its limit for the number or size of stored results. Nothing was executed."""
    RESULT_NOT_KEPT = 17
    """The call is a retry. The original was executed at `Refusal.revision`, but its result was too large to store."""
    USER_NAME_EMPTY = 18
    """Authentication is on, but the request is unauthenticated."""
    INVALID_AUTH_TOKEN = 19
    """The token is malformed, has expired, or was invalidated, for example by a password change."""
    PERMISSION_DENIED = 20
    USER_EXISTS = 21
    USER_NOT_FOUND = 22
    ROLE_EXISTS = 23
    ROLE_NOT_FOUND = 24
    ROLE_NOT_GRANTED = 25
    PERMISSION_NOT_GRANTED = 26
    ROOT_USER_MISSING = 27
    ROOT_ROLE_MISSING = 28
    INVALID_AUTH_MANAGEMENT = 29
    """The change would remove root, grant an empty range, or set a password for a certificate-only user."""
    KEYS_QUOTA = 30
    """The write would exceed the number of keys allowed under a key prefix."""
    BYTES_QUOTA = 31
    """The write would exceed the number of bytes allowed under a key prefix."""
    TOO_MANY_QUOTAS = 32


@dataclass(frozen=True, slots=True)
class Refusal:
    """Why the state machine has refused a command or a read."""

    code: RefusalCode
    revision: int
    """The revision of the key space at the time of the refusal."""
    compact_revision: int  # -1 if never compacted

    def __str__(self) -> str:
        return f"{self.code.name} at revision {self.revision}, compact revision {self.compact_revision}"


class Refused(Exception):
    """Raised for a refused read. A refused command does not raise; it returns a `Refusal`."""

    def __init__(self, refusal: Refusal) -> None:
        super().__init__(str(refusal))
        self.refusal = refusal


@dataclass(frozen=True, slots=True)
class Done:
    """The result of a command without a reply, such as setting a member's name and URLs, or expiring a lease."""

    revision: int


@dataclass(slots=True)
class PutDone:
    """The result of a put without `prev_kv`, whose reply has only a revision.

    Every node creates this cheap result, but only the node that replies to the client turns it into a PutResponse.
    The class is not frozen, because that would double its construction time.
    """

    revision: int


@dataclass(frozen=True, slots=True)
class HashKVResult:
    """The result of HashKV."""

    hash: int  # 32 bits
    compact_revision: int
    """The compact revision, or -1 if there has been no compaction, as in etcd."""
    hash_revision: int
    """The revision that was hashed."""


ReadResponse = PutResponse | DeleteRangeResponse | RangeResponse | TxnResponse
"""The responses that can contain keys and values."""


class Read(NamedTuple):
    """One range read within a request. The read sees exactly the changes before the change id `cutoff`."""

    request: RangeRequest
    cutoff: bytes


@dataclass(slots=True)
class LazyResponse:
    """The result of a command that was executed, but whose response does not contain its keys and values yet.

    They are read later, when the response is sent; see `raftkv.state.responses`.
    """

    response: ReadResponse
    reads: list[Read | None]
    """One item for each put, delete and range of `response`, in order. None if that operation returns no keys."""
    reader: Reader | None = None
    """A reader of the state just after the command's batch was applied. It is set only on the node that responds to the
    client.
    """


@dataclass(frozen=True, slots=True)
class Withheld:
    """The result of a retried session call whose stored result this node does not return to the client.

    Replicas need not agree on this result.
    """

    revision: int
    is_forbidden: bool
    """Why the stored result is withheld. True means that it belongs to another caller, and has keys that this user may
    not read. False means that the node currently has no memory to spare for it.
    """


Result = (
    PutDone
    | LazyResponse
    | Withheld
    | PutResponse
    | DeleteRangeResponse
    | TxnResponse
    | CompactionResponse
    | LeaseGrantResponse
    | LeaseRevokeResponse
    | SessionOpened
    | QuotaDeleteResponse
    | Done
    | Refusal
)
"""The result of any command. A put gives a `PutResponse` if it has `prev_kv`, and a `PutDone` otherwise.

The headers of the protobuf messages have only `revision`. The node that answers the client fills in the other fields.
"""

_MESSAGE_TYPES: Final = (
    PutResponse,
    DeleteRangeResponse,
    TxnResponse,
    CompactionResponse,
    LeaseGrantResponse,
    LeaseRevokeResponse,
    SessionOpened,
)
"""A stored result begins with the index of its type in this tuple, so never move or remove a type.

`QuotaDeleteResponse` is absent because quota commands do not run in sessions, so their results are never stored.
"""
_TAGS: Final = {message: bytes((tag,)) for tag, message in enumerate(_MESSAGE_TYPES)}
# Type tags (the first byte) of stored results that are not protobuf messages.
PUT_DONE_TAG: Final = 253
_REFUSAL_TAG: Final = 254
_DONE_TAG: Final = 255
# The fields are the tag, the refusal code, the revision and the compact revision.
_REFUSAL_FIELDS = struct.Struct(">BBqq")
_DONE_FIELDS = struct.Struct(">Bq")  # tag, revision
PUT_DONE_BYTES: Final = _DONE_FIELDS.size
"""The size of a stored `PutDone`."""


def encode_result(result: Result) -> bytes:
    """Encode a result for storage. `decode_result` is the inverse."""
    tag = _TAGS.get(type(result))
    if tag is not None:
        # `_TAGS` has only protobuf types, so `result` is a protobuf message.
        return tag + result.SerializeToString()  # type: ignore[union-attr]
    if isinstance(result, Refusal):
        return _REFUSAL_FIELDS.pack(_REFUSAL_TAG, result.code, result.revision, result.compact_revision)
    if isinstance(result, PutDone):
        return _DONE_FIELDS.pack(PUT_DONE_TAG, result.revision)
    assert isinstance(result, Done), "this type of result cannot be stored"
    return _DONE_FIELDS.pack(_DONE_TAG, result.revision)


def decode_result(data: bytes) -> Result:
    """Decode a stored result."""
    tag = data[0]
    if tag == _REFUSAL_TAG:
        _, code, revision, compact_revision = _REFUSAL_FIELDS.unpack(data)
        return Refusal(RefusalCode(code), revision, compact_revision)
    if tag == PUT_DONE_TAG:
        return PutDone(_DONE_FIELDS.unpack(data)[1])
    if tag == _DONE_TAG:
        return Done(_DONE_FIELDS.unpack(data)[1])
    return _MESSAGE_TYPES[tag].FromString(data[1:])
