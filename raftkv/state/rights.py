"""Permission checks: the keys that a user may read and write, and the rights that each request needs.

The rules are etcd's, extended to *guards*. A guard names the key of a lock, and makes the request succeed only while
the client holds that lock.

Operation                       Required rights
---------                       ---------------
range, watch, compare, guard    READ on all keys of the range, whether they exist or not
put, delete                     WRITE; with `prev_kv` also READ
put with a lease                also WRITE on all keys that are attached to the lease
transaction                     the rights for both branches, including nested transactions
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from raftkv._pb.kv_pb2 import DeleteRangeRequest, PutRequest, TxnRequest
from raftkv.state.layout.keys import key_interval

Span = tuple[bytes, bytes | None]
"""A half-open range of keys, (start, stop). A stop of None means that there is no upper bound."""


class KeyRanges:
    """A set of keys.

    Ranges that overlap or touch are merged. For example, permissions for [a, c) and [c, e) together cover a request for
    [b, d).
    """

    __slots__ = ("_spans", "_starts")

    def __init__(self, spans: Iterable[Span] = ()) -> None:
        merged: list[Span] = []
        for start, stop in sorted(spans, key=lambda span: span[0]):
            previous_stop = merged[-1][1] if merged else b""
            if previous_stop is None:
                break
            if not merged or start > previous_stop:
                merged.append((start, stop))
            elif stop is None or stop > previous_stop:
                merged[-1] = (merged[-1][0], stop)
        self._spans = merged
        self._starts = [start for start, _ in merged]

    def range_containing(self, key: bytes) -> Span | None:
        """Return the range that contains `key`, or None if the key is not in the set."""
        index = bisect_right(self._starts, key)
        if not index:
            return None
        _, stop = key_range = self._spans[index - 1]
        return key_range if stop is None or key < stop else None

    def gaps(self, start: bytes, stop: bytes | None) -> Iterator[Span]:
        """Yield the parts of [start, stop) that are not in the set."""
        for span_start, span_stop in self._spans:
            if stop is not None and span_start >= stop:
                break
            if start < span_start:
                yield start, span_start
            if span_stop is None:
                return
            start = max(start, span_stop)
        yield start, stop

    def covers_span(self, start: bytes, stop: bytes | None) -> bool:
        """Return whether all keys in [start, stop) are in the set."""
        # Keys cannot be empty, so "\0" is the smallest key.
        key_range = self.range_containing(start or b"\0")
        if key_range is None:
            return False
        _, range_stop = key_range
        return range_stop is None or (stop is not None and stop <= range_stop)

    def covers(self, key: bytes, range_end: bytes = b"") -> bool:
        """Return whether all keys selected by a request's `key` and `range_end` are in the set."""
        if key and not range_end:
            return self.range_containing(key) is not None
        return self.covers_span(*key_interval(key, range_end))


ALL_KEYS: Final = KeyRanges([(b"", None)])

LeaseIsWithin = Callable[[int, KeyRanges], bool]
"""A function that returns whether all keys attached to the given lease id are in the given ranges."""


@dataclass(frozen=True, slots=True)
class Rights:
    """The combined rights of all of a user's roles. Each `allow_*` method returns whether they permit a request."""

    # The id is 0 if the rights do not belong to a user, as in ALL_RIGHTS.
    user_id: int
    read: KeyRanges
    write: KeyRanges
    is_root: bool = False

    def allow_put(self, request: PutRequest, lease_is_within: LeaseIsWithin) -> bool:
        return self._allow_write(request, range_end=b"") and (
            not request.lease or lease_is_within(request.lease, self.write)
        )

    def allow_delete(self, request: DeleteRangeRequest) -> bool:
        return self._allow_write(request, request.range_end)

    def allow_txn(self, request: TxnRequest, lease_is_within: LeaseIsWithin) -> bool:
        if self.is_root:
            return True
        may_read = self.read.covers
        if request.guards and not self._allow_guards(request):
            return False
        # The slice makes a list, which is much faster to iterate than a repeated protobuf field.
        for compare in request.compare[:]:
            if not may_read(compare.key, compare.range_end):
                return False
        for op in request.success[:] + request.failure[:]:
            kind = op.WhichOneof("request")
            if kind == "request_range":
                allowed = may_read(op.request_range.key, op.request_range.range_end)
            elif kind == "request_put":
                allowed = self.allow_put(op.request_put, lease_is_within)
            elif kind == "request_delete_range":
                allowed = self.allow_delete(op.request_delete_range)
            else:
                allowed = self.allow_txn(op.request_txn, lease_is_within)
            if not allowed:
                return False
        return True

    def _allow_write(self, request: PutRequest | DeleteRangeRequest, range_end: bytes) -> bool:
        return (
            self.write.covers(request.key, range_end)
            and (not request.prev_kv or self.read.covers(request.key, range_end))
            and (not request.guards or self._allow_guards(request))
        )

    def _allow_guards(self, request: PutRequest | DeleteRangeRequest | TxnRequest) -> bool:
        return all(self.read.covers(guard.key) for guard in request.guards)


ALL_RIGHTS: Final = Rights(user_id=0, read=ALL_KEYS, write=ALL_KEYS, is_root=True)
"""The rights for requests that a node makes itself, and for every request while authentication is off."""
