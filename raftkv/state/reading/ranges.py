"""Serves range reads, in steps and within a limit on the size of the response.

The result is etcd's: find the keys at the revision, apply the revision filters, sort, and truncate to the limit.
`count` is the number of keys before filtering and truncating. Values are only read for the returned keys, unless the
request sorts by value.

`Reader.scan` yields (key, `key_meta`) *pairs* in key order. `key_meta` holds the key's revisions, version and lease,
packed by the struct `KEY_META`.

A page of a range, in key order and without filters, does not read the keys beyond its limit. Its cost therefore depends
on the keys that it returns. Its `count` is still exact, because `Reader.count` derives it from the index of live keys
or, for a past revision, from the results that `index.past` caches.
"""

from __future__ import annotations

import heapq
from typing import Any

from google.protobuf.internal.containers import RepeatedCompositeFieldContainer

from raftkv._pb.common_pb2 import KeyValue
from raftkv._pb.kv_pb2 import RangeRequest, RangeResponse
from raftkv.state.index.pages import Pair
from raftkv.state.layout.keys import (
    CHANGE_ID_BYTES,
    KEY_META,
    RECORD_HEAD_BYTES,
    RECORD_KEY_LENGTH,
    RECORD_KEY_LENGTH_OFFSET,
    key_interval,
)
from raftkv.state.reading.mvcc import Reader
from raftkv.state.steps import BYTES_PER_COST, STEP_COST, Steps, finish

KEY_VALUE_BYTES_MIN = 10
"""A lower bound for the bytes that an encoded `KeyValue` needs besides its key and value. If this were too high,
replicas could disagree on which results are small enough for a session to store.
"""
VALUES_AT_ONCE = 2048
"""The values of this many keys are read together; see `Output.add`."""
LISTED_KEYS_PER_COST = 16
"""The number of in-memory keys that count as one unit of cost (see `raftkv.state.steps`) when whole lists of keys are
passed on, and the keys are not processed one by one.
"""
_LIMIT_MAX = 1 << 62
_VALUE_START_BYTES = 64
_SORT_FIELD = {RangeRequest.VERSION: 3, RangeRequest.CREATE: 2, RangeRequest.MOD: 0}
"""For each sort target, the index of its field in the result of KEY_META.unpack."""


class TooLarge(Exception):
    """A response is larger than its `Output` allows."""


class Output:
    """Adds the keys that one request's reads have found to its response, and limits their size to `bytes_max`."""

    __slots__ = ("bytes", "bytes_max")
    sorted_key_bytes = KEY_VALUE_BYTES_MIN
    """The number of bytes that each key counts towards `bytes_max` while the key is held in memory for sorting."""

    def __init__(self, bytes_max: float = float("inf")) -> None:
        self.bytes = 0
        self.bytes_max = bytes_max

    def add(
        self, reader: Reader, pairs: list[Pair], keys_only: bool, target: RepeatedCompositeFieldContainer[KeyValue]
    ) -> Steps[None]:
        """Read the values of `pairs`, and add the keys to `target`.

        The records are read oldest first, because records written together share a disk block. This is ten times as
        fast as key order if the store exceeds its cache. Metadata starts with the change id, so it sorts by age.

        Raises:
            TooLarge: the response exceeds the limit.
        """
        values = [b""] * len(pairs)
        key_metas = [key_meta for _, key_meta in pairs]
        cost = 0
        for index in sorted(range(len(pairs)), key=key_metas.__getitem__):
            key, key_meta = pairs[index]
            value = b"" if keys_only else reader.value(key, key_meta)
            self.bytes += len(key) + len(value) + KEY_VALUE_BYTES_MIN
            if self.bytes > self.bytes_max:
                raise TooLarge
            values[index] = value
            cost += 1 + len(value) // BYTES_PER_COST
            if cost >= STEP_COST:
                yield cost
                cost = 0
        yield cost
        for (key, key_meta), value in zip(pairs, values, strict=True):
            reader.fill_key_value(target.add(), key, key_meta, value)


def read_range(reader: Reader, request: RangeRequest, cost_max: float = float("inf")) -> RangeResponse:
    """Serve a range read without pausing.

    The response's header has only `revision` set, which is the latest revision even for a read of a past revision.

    Raises:
        Refused: the requested revision is too new (FUTURE_REVISION) or too old (COMPACTED).
        TooMuchWork: the read costs more than `cost_max`. A read of one key never does.
    """
    response = RangeResponse()
    response.header.revision = reader.revision
    cutoff = reader.cutoff(reader.check_revision(request.revision))
    if request.range_end:
        finish(fill_range(reader, request, cutoff, response, Output()), cost_max)
    elif (key_meta := _find_key(reader, request, cutoff, response)) is not None:
        key = request.key
        value = b"" if request.keys_only else reader.value(key, key_meta)
        reader.fill_key_value(response.kvs.add(), key, key_meta, value)
    return response


def fill_range(
    reader: Reader, request: RangeRequest, cutoff: bytes, response: RangeResponse, output: Output
) -> Steps[None]:
    """Read a range as it was just before the change id `cutoff`, and fill in all of `response` except its header.

    Raises:
        TooLarge: see `Output`.
    """
    if not request.range_end:
        if (key_meta := _find_key(reader, request, cutoff, response)) is not None:
            yield from output.add(reader, [(request.key, key_meta)], request.keys_only, response.kvs)
        return
    # `stop` is exclusive, or None if the range has no upper bound.
    start, stop = key_interval(request.key, request.range_end)
    if request.count_only:
        response.count = yield from reader.count(start, stop, cutoff)
    elif (
        request.sort_order == RangeRequest.DESCEND
        or request.sort_target in _SORT_FIELD
        or request.sort_target == RangeRequest.VALUE
    ):
        yield from _fill_sorted(reader, request, cutoff, response, output)
    else:
        yield from _fill_in_key_order(reader, request, cutoff, response, output)


def _find_key(reader: Reader, request: RangeRequest, cutoff: bytes, response: RangeResponse) -> bytes | None:
    """Look up the key of a single-key request, and set `response.count`.

    Return the key's metadata if the key belongs in the response, and otherwise None.
    """
    key_meta = reader.key_meta_at(request.key, cutoff)
    if key_meta is None:
        return None
    response.count = 1
    is_wanted = not request.count_only and (not _has_filters(request) or _passes_filters(request, key_meta))
    return key_meta if is_wanted else None


def _limit_of(request: RangeRequest) -> int:
    return request.limit if 0 < request.limit < _LIMIT_MAX else _LIMIT_MAX


def _fill_in_key_order(
    reader: Reader, request: RangeRequest, cutoff: bytes, response: RangeResponse, output: Output
) -> Steps[None]:
    start, stop = key_interval(request.key, request.range_end)
    room = _limit_of(request)
    has_filters = _has_filters(request)
    selected: list[Pair] = []
    selected_cost = count = 0
    for found, cost in reader.scan(start, stop, cutoff, 1 if has_filters else LISTED_KEYS_PER_COST):
        yield cost
        pairs = [pair for pair in found if _passes_filters(request, pair[1])] if has_filters else found
        if len(pairs) > room:
            response.more = True
            selected += pairs[:room]
            count = yield from reader.count(start, stop, cutoff)
            break
        count = count + len(found)
        room = room - len(pairs)
        selected += pairs
        selected_cost += max(cost, len(pairs))
        if selected_cost >= VALUES_AT_ONCE:
            yield from output.add(reader, selected, request.keys_only, response.kvs)
            selected = []
            selected_cost = 0
    response.count = count
    yield from output.add(reader, selected, request.keys_only, response.kvs)


def _first_in_index(reader: Reader, request: RangeRequest, limit: int) -> Steps[list[Pair] | None]:
    """Return the first `limit` live keys of a sorted read from the in-memory index.

    Return None if the index cannot provide them in the requested order.
    """
    start, stop = key_interval(request.key, request.range_end)
    if request.sort_target == RangeRequest.KEY and not _has_filters(request):
        pairs = reader.index.last(start, stop, limit)
        yield 1 + limit // LISTED_KEYS_PER_COST
        return pairs
    if request.sort_target != RangeRequest.CREATE or request.min_mod_revision or request.max_mod_revision:
        return None
    oldest = request.min_create_revision
    newest = request.max_create_revision or _LIMIT_MAX
    is_descending = request.sort_order == RangeRequest.DESCEND
    keys = yield from reader.index.by_creation(start, stop, oldest, newest, limit, descending=is_descending)
    return None if keys is None else [(key, key_meta) for key in keys if (key_meta := reader.live(key))]


def _fill_sorted(
    reader: Reader, request: RangeRequest, cutoff: bytes, response: RangeResponse, output: Output
) -> Steps[None]:
    start, stop = key_interval(request.key, request.range_end)
    limit = _limit_of(request)
    is_ordered = request.sort_order in (RangeRequest.ASCEND, RangeRequest.DESCEND)
    if is_ordered and limit <= VALUES_AT_ONCE and cutoff == reader.now:
        first = yield from _first_in_index(reader, request, limit + 1)
        if first is not None:
            response.count = yield from reader.count(start, stop, cutoff)
            response.more = len(first) > limit
            yield from output.add(reader, first[:limit], request.keys_only, response.kvs)
            return
    has_filters = _has_filters(request)
    # As in etcd, a sort target without a sort order sorts only the first `limit + 1` keys.
    candidates_max = limit + 1 if request.sort_order == RangeRequest.NONE and not has_filters else _LIMIT_MAX
    best = _Best(reader, request, limit)
    count = 0
    for found, cost in reader.scan(start, stop, cutoff):
        yield cost
        count += len(found)
        pairs = [pair for pair in found if _passes_filters(request, pair[1])] if has_filters else found
        yield from best.offer(pairs[: candidates_max - best.offered])
        if output.bytes + len(best.heap) * output.sorted_key_bytes > output.bytes_max:
            raise TooLarge
    response.count = count
    response.more = best.offered > limit
    pairs = []
    batch_cost = 0
    for key, key_meta in (yield from best.take()):
        if key is None:
            record = reader.record(key_meta[:CHANGE_ID_BYTES])
            (key_length,) = RECORD_KEY_LENGTH.unpack_from(record, RECORD_KEY_LENGTH_OFFSET)
            key = record[RECORD_HEAD_BYTES : RECORD_HEAD_BYTES + key_length]
            yield 1 + len(record) // BYTES_PER_COST
        pairs.append((key, key_meta))
        if (batch_cost := batch_cost + 1 + len(key) // BYTES_PER_COST) >= VALUES_AT_ONCE:
            yield from output.add(reader, pairs, request.keys_only, response.kvs)
            pairs = []
            batch_cost = 0
    yield from output.add(reader, pairs, request.keys_only, response.kvs)


class _Values:
    """Reads values for a sort by value, and adds up the cost of these reads."""

    def __init__(self, reader: Reader, sign: int) -> None:
        self._reader = reader
        # The sign is 1 if greater values come first, and -1 otherwise.
        self.sign = sign
        self.cost = 0

    def read(self, key_length: int, key_meta: bytes) -> bytes:
        record = self._reader.record(key_meta[:CHANGE_ID_BYTES])
        self.cost += 1 + len(record) // BYTES_PER_COST
        return record[RECORD_HEAD_BYTES + key_length :]

    def take_cost(self) -> int:
        cost, self.cost = self.cost, 0
        return cost


class _Best:
    """Selects the first `limit` keys in a request's sort order. Ties are in key order, even in a descending sort.

    It uses a heap, which can sort a little at a time, unlike `sorted`. Long keys and values are not kept in memory, but
    are read again when they are needed.
    """

    def __init__(self, reader: Reader, request: RangeRequest, limit: int) -> None:
        # Each item is (rank, -position, key, metadata). The top of the heap is the item that comes last in the sort
        # order.
        self.heap: list[tuple[Any, int, bytes | None, bytes]] = []
        self.offered = 0
        self._values = _Values(reader, sign=1 if request.sort_order == RangeRequest.DESCEND else -1)
        self._target = request.sort_target
        self._limit = limit

    def offer(self, pairs: list[Pair]) -> Steps[None]:
        """Add `pairs` to the heap, keeping only the first `limit` in the sort order. Offer pairs in key order."""
        heap = self.heap
        values = self._values
        field = _SORT_FIELD.get(self._target)
        rank: Any
        for key, key_meta in pairs:
            self.offered += 1
            if field is not None:
                rank = values.sign * KEY_META.unpack(key_meta)[field]
            else:
                rank = _ValueRank(values, len(key), key_meta) if self._target == RangeRequest.VALUE else self.offered
            item = (rank, -self.offered, key if len(key) <= 128 else None, key_meta)
            (heapq.heappush if len(heap) < self._limit else heapq.heappushpop)(heap, item)
            if values.cost >= STEP_COST:
                yield values.take_cost()

    def take(self) -> Steps[list[tuple[bytes | None, bytes]]]:
        """Empty the heap, and return its (key, metadata) pairs in the requested order.

        The key is None if it was too long to keep in memory.
        """
        found = []
        values = self._values
        while self.heap:
            found.append(heapq.heappop(self.heap)[2:])
            values.cost += 1
            if values.cost >= STEP_COST:
                yield values.take_cost()
        found.reverse()
        return found


class _ValueRank:
    """A sort key that orders keys by their values.

    It keeps only the start of a value in memory, and reads the whole value again to break a tie.
    """

    __slots__ = ("_key_length", "_key_meta", "_start", "_values")

    def __init__(self, values: _Values, key_length: int, key_meta: bytes) -> None:
        self._values = values
        self._key_length = key_length
        self._key_meta = key_meta
        self._start = self._value()[:_VALUE_START_BYTES]

    def _value(self) -> bytes:
        return self._values.read(self._key_length, self._key_meta)

    def _compare(self, other: Any) -> int:
        ours = self._start
        theirs = other._start
        if ours == theirs and len(ours) == _VALUE_START_BYTES:
            ours = self._value()
            theirs = other._value()
        return self._values.sign * int((ours > theirs) - (ours < theirs))

    def __eq__(self, other: object) -> bool:
        return not self._compare(other)

    def __lt__(self, other: _ValueRank) -> bool:
        return self._compare(other) < 0


def _has_filters(request: RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _passes_filters(request: RangeRequest, key_meta: bytes) -> bool:
    mod_revision, _, create_revision, _, _ = KEY_META.unpack(key_meta)
    return not (
        (request.max_mod_revision and mod_revision > request.max_mod_revision)
        or (request.min_mod_revision and mod_revision < request.min_mod_revision)
        or (request.max_create_revision and create_revision > request.max_create_revision)
        or (request.min_create_revision and create_revision < request.min_create_revision)
    )
