"""Validation of requests before they are proposed, with etcd's error messages.

The checks are stateless, so the receiving node runs them and invalid requests never enter the log. The checks run in
etcd's order, so a request with several problems gets the same error as from etcd.

raftkv adds two features to etcd's API. A *guard* names a lock's key and fencing token. A request with a guard succeeds
only while the client still holds that lock. A *session* is a numbered series of calls from one client. Within a
session, a retried call is executed only once.
"""

from __future__ import annotations

import enum
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass

from raftkv._pb.kv_pb2 import (
    DeleteRangeRequest,
    Guard,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from raftkv._pb.lease_pb2 import LeaseGrantRequest
from raftkv._pb.state_pb2 import SessionOpen
from raftkv._pb.watch_pb2 import WatchCreateRequest
from raftkv.state.apply.table import SESSION_COMMANDS
from raftkv.state.layout.keys import key_interval
from raftkv.state.records.leases import TTL_MS_MAX, TTL_S_MAX


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestLimits:
    """How large a request may be."""

    key_bytes_max: int = 1536 * 1024
    """The maximum length of a key. A range end may be one byte longer. etcd has no separate limit for keys, so the
    default equals the limit for a whole request.
    """
    request_bytes_max: int = 1536 * 1024
    """The maximum size of a whole marshalled request; etcd's `--max-request-bytes`."""
    txn_ops_max: int = 128
    """How many compares a transaction may have, and how many operations in each branch; etcd's `--max-txn-ops`.

    A nested transaction gets the unused part of its parent's limit. For example, if the limit is 128 and the parent's
    longest list (`compare`, `success` or `failure`) has 100 items, the nested transaction's limit is 28.
    """
    txn_depth_max: int = 32
    """How deep transactions may be nested; the outermost one has depth 1. Protobuf decoders accept at most 100 levels
    of nested messages, which is enough for 49 levels of transactions.
    """
    guards_max: int = 8
    """How many guards one request may have. A client seldom holds more locks than this at once."""


class InvalidCode(enum.Enum):
    """Why a request is invalid.

    Each value is the error message. Clients match on etcd's messages, so keep them exact.
    """

    EMPTY_KEY = "etcdserver: key is not provided"
    KEY_NOT_FOUND = "etcdserver: key not found"
    VALUE_PROVIDED = "etcdserver: value is provided"
    LEASE_PROVIDED = "etcdserver: lease is provided"
    TOO_MANY_OPS = "etcdserver: too many operations in txn request"
    DUPLICATE_KEY = "etcdserver: duplicate key given in txn request"
    INVALID_SORT_OPTION = "etcdserver: invalid sort option"
    REQUEST_TOO_LARGE = "etcdserver: request is too large"
    KEY_TOO_LARGE = "etcdserver: key is too large"
    """raftkv's own text: etcd has no such limit."""
    LEASE_TTL_TOO_LARGE = "etcdserver: too large lease TTL"
    TOO_MANY_GUARDS = "raftkv: too many guards"
    GUARD_TOKEN = "raftkv: a guard's token must be positive"
    GUARD_NESTED = "raftkv: guards are only allowed on the outermost request"
    SESSION_TTL_NEGATIVE = "raftkv: a session's time to live must not be negative"
    SESSION_CALL = "raftkv: invalid session call"
    """The session id or a sequence number is invalid, or the command is not allowed in a session."""


class InvalidRequest(Exception):
    """The request can never succeed as it is. Nothing was proposed.

    The gRPC status is INVALID_ARGUMENT, or OUT_OF_RANGE if a time to live is too large, as in etcd. `field` names what
    is wrong. If a limit was exceeded, `limit` and `actual` hold the maximum and the actual value.
    """

    def __init__(self, code: InvalidCode, field: str, *, limit: int | None = None, actual: int | None = None) -> None:
        self.code = code
        self.field = field
        self.limit = limit
        self.actual = actual
        self.text = code.value
        if code is InvalidCode.KEY_TOO_LARGE:
            self.text += f": {field} has {actual} bytes, the limit is {limit}"
        super().__init__(self.text)


DEFAULT_LIMITS = RequestLimits()
NESTED_OPS_FACTOR = 64
"""A transaction may have at most this many times `txn_ops_max` compares and operations in total, including nested ones.
Under etcd's limit alone, nesting would allow so many that merely validating them would delay heartbeats.
"""


def check_size(request_bytes: int, limits: RequestLimits = DEFAULT_LIMITS) -> None:
    """Check the marshalled size of a request that will be proposed.

    Raises:
        InvalidRequest: REQUEST_TOO_LARGE.
    """
    if request_bytes > limits.request_bytes_max:
        raise InvalidRequest(
            InvalidCode.REQUEST_TOO_LARGE, "request", limit=limits.request_bytes_max, actual=request_bytes
        )


def check_range(request: RangeRequest, limits: RequestLimits = DEFAULT_LIMITS) -> None:
    """Check a range read.

    Raises:
        InvalidRequest: EMPTY_KEY, KEY_TOO_LARGE, INVALID_SORT_OPTION.
    """
    _check_key(request.key, request.range_end, limits)
    if not (0 <= request.sort_order <= RangeRequest.DESCEND and 0 <= request.sort_target <= RangeRequest.VALUE):
        raise InvalidRequest(InvalidCode.INVALID_SORT_OPTION, "sort_order, sort_target")


def check_watch(request: WatchCreateRequest, limits: RequestLimits = DEFAULT_LIMITS) -> None:
    """Check the sizes of a watch's key and range end, which the node keeps in memory. An empty key means "\\0".

    Raises:
        InvalidRequest: KEY_TOO_LARGE.
    """
    _check_key(request.key or b"\0", request.range_end, limits)


def check_put(request: PutRequest, limits: RequestLimits = DEFAULT_LIMITS) -> None:
    """Check a put.

    Raises:
        InvalidRequest: EMPTY_KEY, KEY_TOO_LARGE, VALUE_PROVIDED, LEASE_PROVIDED, or any error from `check_guards`.
    """
    _check_put(request, limits)
    if request.guards:
        check_guards(request.guards, limits)


def check_delete(request: DeleteRangeRequest, limits: RequestLimits = DEFAULT_LIMITS) -> None:
    """Check a delete.

    Raises:
        InvalidRequest: EMPTY_KEY, KEY_TOO_LARGE, or any error from `check_guards`.
    """
    _check_key(request.key, request.range_end, limits)
    if request.guards:
        check_guards(request.guards, limits)


def check_txn(request: TxnRequest, limits: RequestLimits = DEFAULT_LIMITS) -> None:
    """Check a transaction, read-only or not.

    Raises:
        InvalidRequest: TOO_MANY_OPS, KEY_NOT_FOUND (an operation is empty), DUPLICATE_KEY, GUARD_NESTED, or any error
            from checking the operations and guards.
    """
    _check_txn(request, limits, limits.txn_ops_max, depth=1, total_left=NESTED_OPS_FACTOR * limits.txn_ops_max)
    for ops in (request.success[:], request.failure[:]):
        writes = [op for op in ops if not op.HasField("request_range")]
        # Search for duplicate writes only if there can be any, because the search takes a third of the time of all
        # checks.
        if len(writes) > 1 or (writes and writes[0].HasField("request_txn")):
            _check_duplicate_writes(writes)
    if request.guards:
        check_guards(request.guards, limits)


def check_guards(guards: Sequence[Guard], limits: RequestLimits = DEFAULT_LIMITS) -> None:
    """Check the guards of a request: their number, keys and tokens.

    Raises:
        InvalidRequest: TOO_MANY_GUARDS, EMPTY_KEY, KEY_TOO_LARGE, GUARD_TOKEN.
    """
    if len(guards) > limits.guards_max:
        raise InvalidRequest(InvalidCode.TOO_MANY_GUARDS, "guards", limit=limits.guards_max, actual=len(guards))
    for guard in guards:
        _check_key(guard.key, range_end=b"", limits=limits, field="guards.key")
        if guard.token <= 0:
            raise InvalidRequest(InvalidCode.GUARD_TOKEN, "guards.token", actual=guard.token)


def check_lease_grant(request: LeaseGrantRequest) -> None:
    """Check a lease grant. As in etcd, an ID of 0 and a TTL below the minimum are accepted and adjusted later.

    Raises:
        InvalidRequest: LEASE_TTL_TOO_LARGE.
    """
    # `TTL` is etcd's field, in seconds. `ttl_ms` is raftkv's alternative to it.
    if request.ttl_ms > TTL_MS_MAX:
        raise InvalidRequest(InvalidCode.LEASE_TTL_TOO_LARGE, "ttl_ms", limit=TTL_MS_MAX, actual=request.ttl_ms)
    if request.TTL > TTL_S_MAX:
        raise InvalidRequest(InvalidCode.LEASE_TTL_TOO_LARGE, "TTL", limit=TTL_S_MAX, actual=request.TTL)


def check_session_open(request: SessionOpen) -> None:
    """Check a request to open a session. A TTL of 0 means the default. A positive TTL is clamped later.

    Raises:
        InvalidRequest: SESSION_TTL_NEGATIVE.
    """
    if request.ttl_ms < 0:
        raise InvalidRequest(InvalidCode.SESSION_TTL_NEGATIVE, "ttl_ms", actual=request.ttl_ms)


def check_session_call(session: int, seq: int, first_incomplete: int, kind: int) -> None:
    """Check a call made within a session. The payload of the command is checked separately.

    Args:
        session: the id of the session.
        seq: the sequence number of the call in its session.
        first_incomplete: the `seq` of the client's oldest unanswered call.
        kind: the `CommandKind` of the command.
    Raises:
        InvalidRequest: SESSION_CALL.
    """
    if session > 0 and seq > 0 and first_incomplete <= seq and kind in SESSION_COMMANDS:
        return
    if session <= 0:
        field = "session"
    elif seq <= 0:
        field = "seq"
    else:
        field = "first_incomplete" if first_incomplete > seq else "kind"
    raise InvalidRequest(InvalidCode.SESSION_CALL, field)


def _check_put(request: PutRequest, limits: RequestLimits) -> None:
    key = request.key
    if not key or len(key) > limits.key_bytes_max:
        _check_key(key, range_end=b"", limits=limits)
    if request.ignore_value and request.value:
        raise InvalidRequest(InvalidCode.VALUE_PROVIDED, "value")
    if request.ignore_lease and request.lease:
        raise InvalidRequest(InvalidCode.LEASE_PROVIDED, "lease")


def _check_key(key: bytes, range_end: bytes, limits: RequestLimits, field: str = "key") -> None:
    if not key:
        raise InvalidRequest(InvalidCode.EMPTY_KEY, field)
    key_bytes_max = limits.key_bytes_max
    if len(key) > key_bytes_max:
        raise InvalidRequest(InvalidCode.KEY_TOO_LARGE, field, limit=key_bytes_max, actual=len(key))
    # A range end is exclusive, so a range whose last key is K ends at K + "\0". Allow for that extra byte.
    if len(range_end) > key_bytes_max + 1:
        raise InvalidRequest(InvalidCode.KEY_TOO_LARGE, "range_end", limit=key_bytes_max + 1, actual=len(range_end))


def _check_txn(request: TxnRequest, limits: RequestLimits, ops_max: int, depth: int, total_left: int) -> int:
    """Check a transaction and its nested transactions, and raise `InvalidRequest` if any is invalid.

    `total_left` is the number of compares and operations that the outermost transaction may still have. Return that
    number after subtracting those of `request`.
    """
    op_count = max(len(request.compare), len(request.success), len(request.failure))
    if depth > limits.txn_depth_max:
        raise InvalidRequest(InvalidCode.TOO_MANY_OPS, "txn", limit=limits.txn_depth_max)
    if op_count > ops_max:
        raise InvalidRequest(InvalidCode.TOO_MANY_OPS, "txn", limit=limits.txn_ops_max)
    total_left -= len(request.compare) + len(request.success) + len(request.failure)
    if total_left < 0:
        raise InvalidRequest(InvalidCode.TOO_MANY_OPS, "txn", limit=NESTED_OPS_FACTOR * limits.txn_ops_max)
    for compare in request.compare[:]:
        _check_key(compare.key, compare.range_end, limits)
    for op in request.success[:] + request.failure[:]:
        kind = op.WhichOneof("request")
        if kind == "request_range":
            check_range(op.request_range, limits)
        elif kind == "request_put":
            _check_put(op.request_put, limits)
            _check_not_guarded(op.request_put)
        elif kind == "request_delete_range":
            _check_key(op.request_delete_range.key, op.request_delete_range.range_end, limits)
            _check_not_guarded(op.request_delete_range)
        elif kind == "request_txn":
            _check_not_guarded(op.request_txn)
            total_left = _check_txn(op.request_txn, limits, ops_max - op_count, depth + 1, total_left)
        else:
            raise InvalidRequest(InvalidCode.KEY_NOT_FOUND, "request")
    return total_left


def _check_not_guarded(request: PutRequest | DeleteRangeRequest | TxnRequest) -> None:
    # Reject a nested guard. If it were ignored, the client would wrongly believe that its write is protected.
    if request.guards:
        raise InvalidRequest(InvalidCode.GUARD_NESTED, "guards")


class _Spans:
    """A union of half-open intervals of keys, stored as disjoint intervals in order."""

    def __init__(self) -> None:
        self.starts: list[bytes] = []
        # The exclusive end of each interval. Only the last may be None, which means that there is no upper bound.
        self.stops: list[bytes | None] = []

    def add(self, start: bytes, stop: bytes | None) -> None:
        if stop is not None and start >= stop:
            return
        # The stored intervals [low:high] overlap or touch the new interval, and are merged with it.
        low = bisect_left(self.starts, start)
        if low and (self.stops[low - 1] is None or start <= self._bounded_stop(low - 1)):
            low -= 1
            start = self.starts[low]
        high = len(self.starts) if stop is None else bisect_right(self.starts, stop)
        if high > low and stop is not None:
            last_stop = self.stops[high - 1]
            stop = None if last_stop is None else max(stop, last_stop)
        self.starts[low:high] = [start]
        self.stops[low:high] = [stop]

    def _bounded_stop(self, index: int) -> bytes:
        stop = self.stops[index]
        assert stop is not None, "only the last interval may be unbounded"
        return stop

    def __contains__(self, key: bytes) -> bool:
        index = bisect_right(self.starts, key) - 1
        if index < 0:
            return False
        stop = self.stops[index]
        return stop is None or key < stop


def _check_duplicate_writes(ops: Sequence[RequestOp]) -> tuple[set[bytes], _Spans]:
    """Refuse a branch that writes a key twice. Returns the keys that the branch puts and the ranges that it deletes.

    The two branches of a nested transaction may write the same key, because only one branch runs.

    As in etcd, two kinds of duplicate write are not detected:
    - a put in a nested transaction, when a later nested transaction deletes the same key;
    - a put that overlaps a delete with range_end "\\0" (no upper bound).

    The result of such a transaction is still well defined, because its operations run in order.
    """
    deleted_spans = _Spans()
    for op in ops:
        if op.HasField("request_delete_range") and op.request_delete_range.range_end != b"\0":
            deleted_spans.add(*key_interval(op.request_delete_range.key, op.request_delete_range.range_end))
    put_keys: set[bytes] = set()
    for op in ops:
        if not op.HasField("request_txn"):
            continue
        success_puts, success_deletes = _check_duplicate_writes(op.request_txn.success)
        failure_puts, failure_deletes = _check_duplicate_writes(op.request_txn.failure)
        for key in sorted(success_puts | failure_puts):
            if key in put_keys or key in deleted_spans:
                raise InvalidRequest(InvalidCode.DUPLICATE_KEY, "key")
        put_keys |= success_puts | failure_puts
        for nested_deletes in (success_deletes, failure_deletes):
            for start, stop in zip(nested_deletes.starts, nested_deletes.stops, strict=True):
                deleted_spans.add(start, stop)
    for op in ops:
        if op.HasField("request_put"):
            key = op.request_put.key
            if key in put_keys or key in deleted_spans:
                raise InvalidRequest(InvalidCode.DUPLICATE_KEY, "key")
            put_keys.add(key)
    return put_keys, deleted_spans
