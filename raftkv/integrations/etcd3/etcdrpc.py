"""Responses, with the field names of etcd's protobuf messages, and their conversion from the SDK's results."""

from __future__ import annotations

import sys
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Self

from raftkv import DeleteResult, KeyValue, PutResult, RangeResult, TxnResult

if TYPE_CHECKING:
    from raftkv.integrations.etcd3.events import Event

__all__ = [
    "CORRUPT",
    "LOST_WRITES",
    "NONE",
    "NOSPACE",
    "DeleteRangeResponse",
    "KeyValue",
    "LeaseKeepAliveResponse",
    "LeaseTimeToLiveResponse",
    "PutResponse",
    "RangeResponse",
    "ResponseHeader",
    "ResponseOp",
    "TxnResponse",
    "WatchResponse",
]

# This module also stands in for python-etcd3's generated modules `kv_pb2` and `rpc_pb2`, from which programs import the
# same names.
kv_pb2 = rpc_pb2 = sys.modules[__name__]

# These are the types of alarms.
NONE = 0
NOSPACE = 1
CORRUPT = 2
LOST_WRITES = 100
# This empty value stands for a missing key-value pair, because protobuf presents a missing message as an empty message.
ABSENT: Final = KeyValue(b"", b"", 0, 0, 0)


@dataclass(frozen=True)
class ResponseHeader:
    revision: int = 0


@dataclass(frozen=True)
class _Response:
    header: ResponseHeader = ResponseHeader()


class KVMetadata:
    """The information that a read returns about a key, apart from its value."""

    def __init__(self, keyvalue: KeyValue, header: ResponseHeader) -> None:
        self.key = keyvalue.key
        self.create_revision = keyvalue.create_revision
        self.mod_revision = keyvalue.mod_revision
        self.version = keyvalue.version
        self.lease_id = keyvalue.lease
        self.response_header = header


@dataclass(frozen=True)
class RangeResponse(_Response):
    kvs: list[KeyValue] = field(default_factory=list)
    more: bool = False
    count: int = 0

    @classmethod
    def of(cls, result: RangeResult) -> Self:
        return cls(ResponseHeader(result.revision), list(result.items), result.more, result.count)

    def pairs(self) -> list[tuple[bytes, KVMetadata]]:
        return [(item.value, KVMetadata(item, self.header)) for item in self.kvs]


@dataclass(frozen=True)
class PutResponse(_Response):
    prev_kv: KeyValue = ABSENT

    @classmethod
    def of(cls, result: PutResult) -> Self:
        return cls(ResponseHeader(result.revision), result.previous or ABSENT)

    def HasField(self, name: str) -> bool:
        return bool(getattr(self, name) != ABSENT)


@dataclass(frozen=True)
class DeleteRangeResponse(_Response):
    deleted: int = 0
    prev_kvs: list[KeyValue] = field(default_factory=list)

    @classmethod
    def of(cls, result: DeleteResult) -> Self:
        return cls(ResponseHeader(result.revision), result.deleted, list(result.previous))


@dataclass(frozen=True)
class TxnResponse(_Response):
    succeeded: bool = False
    responses: list[ResponseOp] = field(default_factory=list)


@dataclass(frozen=True)
class ResponseOp:
    """The response to one operation of a transaction. Only the `response_` field for that operation is filled in."""

    _kind: str
    response_range: RangeResponse = field(default_factory=RangeResponse)
    response_put: PutResponse = field(default_factory=PutResponse)
    response_delete_range: DeleteRangeResponse = field(default_factory=DeleteRangeResponse)
    response_txn: TxnResponse = field(default_factory=TxnResponse)

    @classmethod
    def of(cls, result: RangeResult | PutResult | DeleteResult | TxnResult) -> ResponseOp:
        if isinstance(result, RangeResult):
            return cls("response_range", response_range=RangeResponse.of(result))
        if isinstance(result, PutResult):
            return cls("response_put", response_put=PutResponse.of(result))
        if isinstance(result, DeleteResult):
            return cls("response_delete_range", response_delete_range=DeleteRangeResponse.of(result))
        nested = TxnResponse(ResponseHeader(result.revision), result.succeeded, list(map(cls.of, result.results)))
        return cls("response_txn", response_txn=nested)

    def WhichOneof(self, group: str) -> str:
        return self._kind

    def HasField(self, name: str) -> bool:
        return name == self._kind


@dataclass
class WatchResponse:
    """Watch events that arrived together.

    Once this response is received, all events up to `header.revision` have been delivered.
    """

    header: ResponseHeader
    events: list[Event]

    def __hash__(self) -> int:
        return hash(self.header)


@dataclass(frozen=True)
class LeaseKeepAliveResponse:
    ID: int
    TTL: int


@dataclass(frozen=True)
class LeaseTimeToLiveResponse:
    ID: int
    TTL: int
    grantedTTL: int
    keys: list[bytes]
