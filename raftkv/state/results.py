"""The results of commands: a reply, or a refusal, which is a normal value.

All replicas refuse the same commands with the same refusal, and a refused command has changed nothing.
"""

from __future__ import annotations

import enum
import struct
from dataclasses import dataclass
from typing import Final

from raftkv._pb.kv_pb2 import CompactionResponse, DeleteRangeResponse, PutResponse, TxnResponse
from raftkv._pb.lease_pb2 import LeaseGrantResponse, LeaseRevokeResponse
from raftkv._pb.quota_pb2 import QuotaDeleteResponse
from raftkv._pb.state_pb2 import SessionOpened


class RefusalCode(enum.IntEnum):
    """Why a command or a read was refused. The numbers enter the rolling hash, so they never change."""

    KEY_NOT_FOUND = 1
    """A put has `ignore_value` or `ignore_lease`, but its key does not exist."""
    COMPACTED = 2
    """A read asks for a revision before the compact revision, or a compaction asks for one that is compacted
    already."""
    FUTURE_REVISION = 3
    LEASE_NOT_FOUND = 4
    DUPLICATE_KEY = 5
    """A key is written twice in one transaction."""
    MALFORMED = 6
    """The payload of a committed command is not valid for its kind. Only a faulty node proposes such a command."""
    UNKNOWN_COMMAND = 7
    """This version of raftkv does not know the kind of the command."""
    NO_SPACE = 8
    """The alarm NOSPACE is active and the command needs space."""
    CORRUPT = 9
    """The alarm CORRUPT is active, so only alarms and members can be changed."""
    LEASE_EXISTS = 10
    """A lease with the requested id exists already."""
    STALE_TERM = 11
    """The command's entry has a later term than its proposer had. Its proposer may have been deposed since."""
    GUARD_FAILED = 12
    """A guard of the request does not hold: its lock has been released or has another holder."""
    SESSION_EXPIRED = 13
    """The session does not exist or has expired. Nothing was executed."""
    TOO_MANY_SESSIONS = 14
    STALE_SEQUENCE = 15
    """The client has already acknowledged the answer of the call with this `seq`. Nothing was executed this time."""
    SESSION_FULL = 16
    """The session has reached its limit for the number or size of stored answers. Nothing was executed."""
    RESULT_NOT_KEPT = 17
    """The call was executed once before, at `revision`, but its answer was too large to be stored."""
    USER_NAME_EMPTY = 18
    """Authentication is on, and the request comes from no user."""
    INVALID_AUTH_TOKEN = 19
    """The token is malformed or expired, or its identity has ended."""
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
    """The change would remove root, grant an empty range, or give a password to a user that must have none."""
    KEYS_QUOTA = 30
    BYTES_QUOTA = 31
    TOO_MANY_QUOTAS = 32


@dataclass(frozen=True, slots=True)
class Refusal:
    """Why the state machine has refused a command or a read, with the revisions at that moment."""

    code: RefusalCode
    revision: int  # the latest revision at that moment
    compact_revision: int  # -1 if never compacted

    def __str__(self) -> str:
        return f"{self.code.name} at revision {self.revision}, compact revision {self.compact_revision}"


class Refused(Exception):
    """A read was refused. Refused commands return a `Refusal` instead."""

    def __init__(self, refusal: Refusal) -> None:
        super().__init__(str(refusal))
        self.refusal = refusal


@dataclass(frozen=True, slots=True)
class Done:
    """The result of a command without a reply, such as MEMBER_ATTR or LEASE_EXPIRE."""

    revision: int


@dataclass(slots=True)
class PutDone:
    """The result of a put without `prev_kv`, whose reply has only a revision.

    Every node creates one for each such put, but only one node sends a reply, so this is not a PutResponse yet. It is
    not frozen, because that would double the time to create it.
    """

    revision: int


@dataclass(frozen=True, slots=True)
class HashKVResult:
    """The result of HashKV."""

    hash: int  # 32 bits
    compact_revision: int  # -1 if never compacted, as in etcd
    hash_revision: int  # the revision that was hashed


Result = (
    PutDone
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
"""The headers of the protobuf messages have only `revision`; the node that answers the client fills in the rest. A
PutResponse is the result of a put with `prev_kv`."""

_MESSAGES: Final = (
    PutResponse,
    DeleteRangeResponse,
    TxnResponse,
    CompactionResponse,
    LeaseGrantResponse,
    LeaseRevokeResponse,
    SessionOpened,
)
"""A stored result begins with the index of its type in this tuple, so never move or remove a type."""
_TAGS: Final = {message: bytes((tag,)) for tag, message in enumerate(_MESSAGES)}
# The first byte of a stored result that is no protobuf message.
PUT_DONE: Final = 253
_REFUSAL: Final = 254
_DONE: Final = 255
_REFUSAL_FIELDS = struct.Struct(">BBqq")
_DONE_FIELDS = struct.Struct(">Bq")
PUT_DONE_BYTES: Final = _DONE_FIELDS.size
"""The size of a stored `PutDone`."""


def encode_result(result: Result) -> bytes:
    """Encode a result for storage; `decode_result` returns an equal one."""
    tag = _TAGS.get(type(result))
    if tag is not None:
        return tag + result.SerializeToString()  # type: ignore[union-attr]  # those with a tag are messages
    if isinstance(result, Refusal):
        return _REFUSAL_FIELDS.pack(_REFUSAL, result.code, result.revision, result.compact_revision)
    if isinstance(result, PutDone):
        return _DONE_FIELDS.pack(PUT_DONE, result.revision)
    assert isinstance(result, Done), "a result of no command"
    return _DONE_FIELDS.pack(_DONE, result.revision)


def decode_result(data: bytes) -> Result:
    """Decode a stored result."""
    tag = data[0]
    if tag == _REFUSAL:
        _, code, revision, compact_revision = _REFUSAL_FIELDS.unpack(data)
        return Refusal(RefusalCode(code), revision, compact_revision)
    if tag == PUT_DONE:
        return PutDone(_DONE_FIELDS.unpack(data)[1])
    if tag == _DONE:
        return Done(_DONE_FIELDS.unpack(data)[1])
    return _MESSAGES[tag].FromString(data[1:])
