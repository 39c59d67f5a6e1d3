"""Drives a real state machine without Raft or a network: requests go in, and responses or refusals come out.

Only the log is faked: `Driver` numbers the entries itself and applies each at once. The store is a `MemoryStore` unless
the test passes another. Requests are not validated as a node would validate them.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from raftkv._pb.kv_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv._pb.maintenance_pb2 import AlarmRequest
from raftkv._pb.quota_pb2 import QuotaDeleteRequest, QuotaSetRequest
from raftkv._pb.state_pb2 import (
    AuthChange,
    LeaseCheckpoints,
    LeaseExpire,
    MemberAttributes,
    SessionExpire,
    SessionOpen,
)
from raftkv.state.commands import Command, CommandKind, Group, encode_as_user, encode_session_call
from raftkv.state.index.live_index import BYTES_DEFAULT
from raftkv.state.layout.keys import (
    KEYS_BY_LEASE_PREFIX,
    LEASE_DATA_END,
    LEASE_END,
    LEASE_ID,
    LEASE_PREFIX,
    LEASE_RECORD,
)
from raftkv.state.machine import StateMachine
from raftkv.state.records.leases import LeaseRecord
from raftkv.state.responses import Encoder
from raftkv.state.results import LazyResponse, PutDone, Refusal, Refused, Result
from raftkv.state.steps import finish
from raftkv.state.store import KeyValueStore, MemoryStore
from raftkv.state.transactions.txn import is_read_only


class SessionCall(NamedTuple):
    """A call of a session, which can be used like any other request."""

    session: int
    seq: int
    kind: int
    payload: bytes
    first_incomplete: int = 0

    def SerializeToString(self) -> bytes:
        return encode_session_call(self.session, self.seq, self.first_incomplete, self.kind, self.payload)


class AsUser(NamedTuple):
    """A request with the identity of a user."""

    identity: bytes
    request: Any

    def SerializeToString(self) -> bytes:
        return encode_as_user(self.identity, KINDS[type(self.request)], self.request.SerializeToString())


KINDS = {
    AsUser: CommandKind.AS_USER,
    AuthChange: CommandKind.AUTH_CHANGE,
    QuotaSetRequest: CommandKind.QUOTA_SET,
    QuotaDeleteRequest: CommandKind.QUOTA_DELETE,
    PutRequest: CommandKind.PUT,
    DeleteRangeRequest: CommandKind.DELETE_RANGE,
    TxnRequest: CommandKind.TXN,
    CompactionRequest: CommandKind.COMPACT,
    MemberAttributes: CommandKind.MEMBER_ATTR,
    AlarmRequest: CommandKind.ALARM,
    LeaseGrantRequest: CommandKind.LEASE_GRANT,
    LeaseRevokeRequest: CommandKind.LEASE_REVOKE,
    LeaseExpire: CommandKind.LEASE_EXPIRE,
    LeaseCheckpoints: CommandKind.LEASE_CHECKPOINT,
    SessionOpen: CommandKind.SESSION_OPEN,
    SessionExpire: CommandKind.SESSION_EXPIRE,
    SessionCall: CommandKind.SESSION_CALL,
}


def command(request: Any, seq: int = 1) -> Command:
    """Encode a request as a command of the log."""
    return Command(seq, KINDS[type(request)], request.SerializeToString())


def group(*requests: Any) -> Group:
    """Encode requests as the commands of one proposer (node 1, incarnation 1), numbered from 0."""
    return Group(1, 1, tuple(command(request, seq) for seq, request in enumerate(requests)))


def answer(result: Result) -> Any:
    """Return the response that a client would get for a result of the state machine."""
    if isinstance(result, LazyResponse):
        parts = finish(Encoder(1 << 30, 1 << 30).encode(result.reader, result))
        return type(result.response).FromString(b"".join(parts))
    if not isinstance(result, PutDone):
        return result
    response = PutResponse()
    response.header.revision = result.revision
    return response


class Driver:
    """A state machine that gets one entry per call. Reads are served as a node would serve them."""

    def __init__(self, store: KeyValueStore | None = None, index_bytes_max: int = BYTES_DEFAULT) -> None:
        self.store = MemoryStore() if store is None else store
        self.machine = StateMachine(self.store, index_bytes_max)
        self.term = 1
        self.entries: list[tuple[int, int, list[Group]]] = []

    def apply(self, *requests: Any) -> list[Any]:
        """Apply all requests in one entry."""
        entry = (self.machine.applied_index + 1, self.term, [group(*requests)])
        self.entries.append(entry)
        return [answer(result) for result in self.machine.apply(*entry)[0]]

    def call(self, request: Any) -> Any:
        """Carry out one request as a node would. Returns a Result, or for reads a response or a Refusal."""
        try:
            if isinstance(request, RangeRequest):
                return self.machine.range(request)
            if isinstance(request, TxnRequest) and is_read_only(request):
                return self.machine.read_txn(request)
        except Refused as refused:
            return refused.refusal
        return self.apply(request)[0]

    def put(self, key: bytes, value: bytes = b"", **fields: Any) -> Any:
        return self.call(PutRequest(key=key, value=value, **fields))

    def delete(self, key: bytes, range_end: bytes = b"", **fields: Any) -> Any:
        return self.call(DeleteRangeRequest(key=key, range_end=range_end, **fields))

    def range(self, key: bytes, range_end: bytes = b"", **fields: Any) -> Any:
        return self.call(RangeRequest(key=key, range_end=range_end, **fields))

    def txn(self, compare: Any = (), success: Any = (), failure: Any = ()) -> Any:
        return self.call(TxnRequest(compare=compare, success=map(op, success), failure=map(op, failure)))

    def compact(self, revision: int) -> Any:
        return self.call(CompactionRequest(revision=revision))

    def sweep(self, budget: int = 1 << 30) -> None:
        """Delete all compacted data from the store, `budget` changes at a time."""
        while self.machine.sweep(budget):
            pass

    def values(self, key: bytes = b"\0", range_end: bytes = b"\0", **fields: Any) -> dict[bytes, bytes] | Refusal:
        """Return the values of a range by key, or the refusal. The default range holds all keys."""
        response = self.range(key, range_end, **fields)
        return response if isinstance(response, Refusal) else {kv.key: kv.value for kv in response.kvs}


K = {"key": b"k/", "range_end": b"k0"}
"""The range of all keys with the prefix `k/`."""


class CountingStore(MemoryStore):
    """A store in memory that counts the entries read, and records the number of entries in its largest write."""

    reads = largest_write = 0

    def get(self, key):
        self.reads += 1
        return super().get(key)

    def iterate(self, start, stop, *, reverse=False):
        for pair in super().iterate(start, stop, reverse=reverse):
            self.reads += 1
            yield pair

    def write(self, puts, deletes):
        puts, deletes = list(puts), list(deletes)
        self.largest_write = max(self.largest_write, len(puts) + len(deletes))
        super().write(puts, deletes)


def filled(keys: int, value: bytes = b"v", lease: int = 0) -> Driver:
    """Return a driver on a `CountingStore`, with `keys` keys from `k/000000` on and with the counters at 0.

    Lease 7 always exists, but the keys are attached to it only with `lease=7`.
    """
    kv = Driver(CountingStore())
    kv.call(LeaseGrantRequest(ID=7, TTL=60))
    for first in range(0, keys, 100):
        kv.apply(
            *(PutRequest(key=b"k/%06d" % n, value=value, lease=lease) for n in range(first, min(keys, first + 100)))
        )
    kv.store.reads = kv.store.largest_write = 0
    return kv


def stored_leases(store: KeyValueStore) -> dict[int, LeaseRecord]:
    """Read the leases from the store, bypassing the state machine's memory."""
    return {
        LEASE_ID.unpack(key[len(LEASE_PREFIX) :])[0]: LeaseRecord(*LEASE_RECORD.unpack(value))
        for key, value in store.iterate(LEASE_PREFIX, LEASE_END)
    }


def attachments(store: KeyValueStore) -> set[tuple[int, bytes]]:
    """Return the (lease, key) pairs of the store's index of attached keys."""
    found = set()
    for stored, _ in store.iterate(KEYS_BY_LEASE_PREFIX, LEASE_DATA_END):
        pair = stored[len(KEYS_BY_LEASE_PREFIX) :]
        found.add((LEASE_ID.unpack_from(pair)[0], pair[LEASE_ID.size :]))
    return found


def op(request: Any) -> RequestOp:
    """Wrap a request as an operation of a transaction."""
    if isinstance(request, RequestOp):
        return request
    names = {PutRequest: "put", DeleteRangeRequest: "delete_range", RangeRequest: "range", TxnRequest: "txn"}
    return RequestOp(**{f"request_{names[type(request)]}": request})
